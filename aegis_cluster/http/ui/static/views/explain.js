// Asks why something stands still.

import { withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { explanation } from "../lib/explanation.js";
import { choice, field, heading, to } from "../lib/parts.js";

const OTHERS = ["schedule", "processor", "view", "projection", "mirror", "connector", "outbox", "debezium"];
const KINDS = [["group", "Group"], ["subscription", "Queue"], ...OTHERS.map((kind) => [kind, kind[0].toUpperCase() + kind.slice(1)]),
  ["topic", "Topic"], ["partition", "Partition"], ["txn", "Transaction"]];
const EXAMPLES = { group: "billing", subscription: "orders/workers", topic: "orders", partition: "orders/0", txn: "its transactional id" };

export const explainAddress = (kind, name) => withQuery(to`/explain`, { kind: kind === "queue" ? "subscription" : kind, name });

export const explainLink = (kind, name) =>
  h("a.why", { href: explainAddress(kind, name), "aria-label": `Why? Explain ${name}` }, "Why?");

export function explain(page) {
  const [kind, name] = [page.query.get("kind") ?? "group", page.query.get("name")];
  const input = h("input", { id: "name", required: true, value: name, placeholder: EXAMPLES[kind], autocapitalize: "off" });
  const kinds = choice("Kind", KINDS, kind, (chosen) => (input.placeholder = EXAMPLES[chosen] ?? ""));
  const onsubmit = (event) => {
    event.preventDefault();
    page.go(explainAddress(kinds.value, input.value));
  };
  return [
    heading("Explain", { about: "Why something is stalled, and what to do about it." }),
    h("section.card", h("form.conditions.few", { onsubmit }, field("Kind", kinds), field("Name", input), h("button.primary", "Explain"))),
    name && explanation(page, kind, name),
  ];
}
