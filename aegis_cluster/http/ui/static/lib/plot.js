// Throughput and lag of the last two minutes.

import { api, json, poll, withQuery } from "./api.js";
import { h, patch } from "./dom.js";
import { number, rate, short, time } from "./format.js";

const SPAN_MS = 120_000;
const GAP_MS = 30_000; // points that are further apart are not joined

/** The next even figure above a value, whose half is a round one too. */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return Math.max([1, 2, 3, 4, 6, 8, 10].find((step) => step * unit >= value) * unit, 2);
}

function plot(title, name, format, unit) {
  const element = h(`section.card.plot.${name}`);
  let [points, pointed, problem] = [[], null, null];

  function draw() {
    const end = points.at(-1)?.time_ms ?? 0;
    const known = points.filter((point) => point[name] != null && end - point.time_ms <= SPAN_MS);
    const peak = Math.max(0, ...known.map((point) => point[name]));
    const top = ceiling(peak);
    const x = (point) => 100 - (100 * (end - point.time_ms)) / SPAN_MS;
    const xy = (point) => `${x(point).toFixed(2)} ${(100 - (100 * point[name]) / top).toFixed(2)}`;
    const runs = [];
    known.forEach((point, index) => {
      if (!index || point.time_ms - known[index - 1].time_ms > GAP_MS) runs.push([]);
      runs.at(-1).push(point);
    });
    const line = (run) => `M${run.map(xy).join("L")}`;
    const chosen = pointed != null && known.toSorted((a, b) => Math.abs(x(a) - pointed) - Math.abs(x(b) - pointed))[0];
    const value = problem ? null : (chosen || points.at(-1))?.[name];
    patch(element,
      h("header", h("h2", title), h("span.muted", problem ?? (chosen ? time(chosen.time_ms).slice(11) : unit)), h("strong", format(value))),
      h("div.canvas", { role: "img", "aria-label": `${title} in the last two minutes, at most ${format(peak)}` },
        h("div.y", [top, top / 2, 0].map((mark) => h("span", short(mark)))),
        h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
          h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }),
          h("path.area", { d: runs.map((run) => `${line(run)}V100H${x(run[0])}Z`).join("") }),
          h("path.line", { d: runs.map(line).join("") }),
          chosen && [h("path.cursor", { d: `M${x(chosen)} 0V100` }), h("path.dot", { d: `M${xy(chosen)}h0` })]),
        h("div.x", ["2 min ago", "1 min", "now"].map((mark) => h("span", mark)))));
  }

  element.onpointermove = ({ clientX }) => {
    const { left, width } = element.querySelector("svg").getBoundingClientRect();
    pointed = (100 * (clientX - left)) / width;
    draw();
  };
  element.onpointerleave = () => {
    pointed = null;
    draw();
  };
  element.show = (newer, error) => {
    [points, problem] = [newer ?? points, error?.message];
    draw();
  };
  draw();
  return element;
}

/** of: {topic}, {group}, or nothing for the whole cluster. */
export function plots(page, of = {}) {
  const both = [plot("Throughput", "messages", rate, "messages"), plot("Lag", "lag", number, "messages behind")];
  poll({
    signal: page.signal,
    every: 1000,
    load: (signal) => json(withQuery(api`/rates`, of), { signal }),
    show: ({ points }) => both.forEach((each) => each.show(points)),
    fail: (error) => both.forEach((each) => each.show(null, error)),
  });
  return h("div.pair", both);
}
