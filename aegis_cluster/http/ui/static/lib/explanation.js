// What `aegis explain` says about something.

import { api } from "./api.js";
import { h } from "./dom.js";
import { badge, command, live, muted } from "./parts.js";

const EVERY_MS = 3000;

/** The sentences have commands between backticks. */
const prose = (text) => (text ?? "").split("`").map((piece, index) => (index % 2 ? command(piece) : piece));

function draw({ kind, name, blocked, summary, findings, consumer }) {
  const tone = blocked ? "bad" : consumer?.needs_attention || findings.some((finding) => finding.do || finding.code === "lag_unknown") ? "warn" : "good";
  return h(`section.card.explanation.${tone}`,
    h("header", h("h2", `Explain ${kind === "subscription" ? "queue" : kind} ${name}`), badge({ bad: "Stalled", warn: "Needs attention", good: "Fine" }[tone], tone)),
    h("p", prose(summary)),
    findings.length > 0 && h("ul", findings.map((finding) =>
      h("li", finding.what !== summary && h("p", prose(finding.what)), finding.do && h("p", muted("What to do: "), prose(finding.do))))));
}

export const explanation = (page, kind, name) => live(page, api`/explain/${kind}/${name}`, draw, EVERY_MS);

/** Has an explanation for each name in the last call of `element.of(names)`. */
export function explanations(page, kind) {
  const element = h("div.stack.unasked");
  const shown = new Map();
  element.of = (names) => {
    for (const [name, remove] of shown) if (!names.includes(name)) remove();
    for (const name of names.filter((name) => !shown.has(name))) {
      const running = new AbortController();
      const part = explanation({ signal: AbortSignal.any([page.signal, running.signal]) }, kind, name);
      element.append(part);
      shown.set(name, () => {
        running.abort();
        part.remove();
        shown.delete(name);
      });
    }
  };
  return element;
}
