// Throughput and lag of the last hour.

import { api, json, poll, withQuery } from "./api.js";
import { h, patch } from "./dom.js";
import { number, rate, short, time } from "./format.js";
import { choice } from "./parts.js";

const SPANS = [["60", "Last hour"], ["10", "Last 10 minutes"], ["2", "Last 2 minutes"]];
const HOUR_MS = 3_600_000;
const GAP_MS = 90_000; // points that are further apart are not joined
const AGAIN_MS = 15_000; // the lags of the newest points come later

/** The next even figure above a value, whose half is a round one too. */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return Math.max([1, 2, 3, 4, 6, 8, 10].find((step) => step * unit >= value) * unit, 2);
}

function plot(title, name, format, unit, span) {
  const element = h(`section.card.plot.${name}`);
  let [points, pointed, problem] = [[], null, null];

  function draw() {
    const end = points.at(-1)?.time_ms ?? 0;
    const [minutes, words] = span();
    const shown = points.filter((point) => end - point.time_ms <= minutes * 60_000);
    const known = shown.filter((point) => point[name] != null);
    const peak = Math.max(0, ...known.map((point) => point[name]));
    const top = ceiling(peak);
    const x = (point) => 100 - (100 * (end - point.time_ms)) / (minutes * 60_000);
    const xy = (point) => `${x(point).toFixed(2)} ${(100 - (100 * point[name]) / top).toFixed(2)}`;
    const runs = [];
    shown.forEach((point, index) => {
      if (point[name] == null) return;
      if (shown[index - 1]?.[name] == null || point.time_ms - shown[index - 1].time_ms > GAP_MS) runs.push([]);
      runs.at(-1).push(point);
    });
    const line = (run) => `M${run.map(xy).join("L")}h0`;
    const chosen = pointed != null && known.toSorted((a, b) => Math.abs(x(a) - pointed) - Math.abs(x(b) - pointed))[0];
    const point = problem ? null : chosen || points.at(-1);
    const why = name === "lag" ? point?.unknown : point?.offline && "Some partitions have no leader.";
    patch(element,
      h("header", h("h2", title), h("span.muted", problem ?? (chosen ? time(chosen.time_ms).slice(11) : unit)),
        h("strong", why && point[name] != null && "≥ ", format(point?.[name]))),
      h("div.canvas", { role: "img", "aria-label": `${title} in the ${words.toLowerCase()}, at most ${format(peak)}` },
        h("div.y", [top, top / 2, 0].map((mark) => h("span", short(mark)))),
        h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
          h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }),
          h("path.area", { d: runs.map((run) => `${line(run)}V100H${x(run[0])}Z`).join("") }),
          h("path.line", { d: runs.map(line).join("") }),
          chosen && [h("path.cursor", { d: `M${x(chosen)} 0V100` }), h("path.dot", { d: `M${xy(chosen)}h0` })]),
        h("div.x", [`${minutes} min ago`, `${minutes / 2} min`, "now"].map((mark) => h("span", mark)))),
      why && h("p.muted.lacks", why));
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
    [points, problem] = [newer, error?.message];
    draw();
  };
  draw();
  return element;
}

/** of: {topic}, {group}, {topic, queue}, or nothing for the whole cluster. */
export function plots(page, of = {}) {
  // The history of `aegis ui` begins with the command, so an hour would be nearly empty.
  const span = () => SPANS.find(([minutes]) => minutes === page.query.get("minutes")) ?? SPANS.at(page.me.is_local ? -1 : 0);
  const both = [
    plot("Throughput", "messages", rate, "messages", span),
    plot(of.queue ? "Queue length" : "Lag", "lag", number, of.queue ? "messages" : "messages behind", span),
  ];
  let [points, since] = [[], 0];
  const show = (error) => both.forEach((each) => each.show(points, error));
  poll({
    signal: page.signal,
    every: 1000,
    load: (signal) => json(withQuery(api`/rates`, { ...of, since: since || null }), { signal }),
    show({ points: newer }) {
      for (const point of newer) if (point.offline && !point.messages) point.messages = null;
      points = points.filter(({ time_ms }) => time_ms < since && time_ms > since - HOUR_MS).concat(newer);
      since = newer.length && newer.at(-1).time_ms - AGAIN_MS;
      show();
    },
    fail: show,
  });
  const range = choice("Time range", SPANS, span()[0], (minutes) => {
    page.remember({ minutes });
    show();
  });
  return h("div.stack.plots", h("div.actions.end", range), h("div.pair", both));
}
