// Consumers of all kinds: how data flows through them, and which one needs attention.

import { api, json, withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, cut, duration, number } from "../lib/format.js";
import { icon } from "../lib/icons.js";
import { NODE_WIDTH, connected, layout } from "../lib/layout.js";
import { badge, card, heading, lagOf, link, listing, live, muted, noneYet, notice, table, to } from "../lib/parts.js";
import { explainAddress } from "./explain.js";

const DRAWN_MAX = 200;
const ERROR_CHARS = 200;
const HIDDEN = "(hidden)"; // a topic that the user may not see
const STATES = { running: "Running", starting: "Starting", stuck: "Stuck", failed: "Failed", stopped: "Stopped", unknown: "Unknown" };

const address = ({ kind, name }) => explainAddress(kind, name);

function tone({ state, needs_attention }) {
  if (state === "running") return needs_attention ? "warn" : "good";
  return needs_attention ? "bad" : state === "stopped" ? "" : "warn";
}

const state = (consumer) => badge(STATES[consumer.state], tone(consumer));

function tasks({ tasks: all }) {
  return all && `${number(all.running)} running, ${number(all.parked)} parked, ${number(all.dead)} dead`;
}

function lastError({ last_error: error }) {
  return error && [cut([error.type, error.text].filter(Boolean).join(": "), ERROR_CHARS), " ", muted(`${duration(error.age_seconds)} ago`)];
}

const COLUMNS = [
  ["Consumer", (row) => [link(address(row), row.name), " ", h("span.tag", row.kind)]],
  ["State", state],
  ["Lag", lagOf, "number"],
  ["Oldest", (row) => duration(row.lag_seconds), "number.wide"],
  ["Tasks", tasks, "wide"],
  ["Last error", lastError, "wrap.wide"],
];

const TROUBLES = [...COLUMNS.slice(0, 4), ["Why", (row) => [h("p", row.state === "running" ? tasks(row) : row.why), h("p", lastError(row))], "wrap.wide"]];

// ---- the drawing

function consumerNode(consumer) {
  const { kind, name, lag, lag_seconds, tasks: all } = consumer;
  const givenUp = (all?.parked ?? 0) + (all?.dead ?? 0);
  const figures = [lag != null && `lag ${number(lag)}`, lag_seconds > 0 && duration(lag_seconds), givenUp > 0 && `${number(givenUp)} given up`];
  return h(`a.node.consumer.${tone(consumer)}.${consumer.needs_attention ? "troubled" : ""}`,
    { href: address(consumer), title: `${name}: ${consumer.why}` },
    h("span.line", muted(kind), state(consumer)),
    h("strong", name),
    h("small", figures.filter(Boolean).join(" · ") || "lag unknown"));
}

const topicNode = (name) =>
  name === HIDDEN ? h("span.node.topic", muted(name)) : h("a.node.topic", { href: to`/topics/${name}`, title: name }, icon("topics"), h("span", name));

const databaseNode = (name) => h("span.node.database", { title: name }, icon("feeds"), h("span", name.replace(/^\w+:\/\//, "")));

function graphOf(consumers) {
  const [nodes, edges] = [new Map(), []];
  const node = (id, height, draw, more) => (nodes.has(id) || nodes.set(id, { id, height, draw, ...more }), id);
  const inOrder = consumers.toSorted((a, b) => `${a.name} ${a.kind}`.localeCompare(`${b.name} ${b.kind}`));
  for (const consumer of inOrder) {
    const own = node(`consumer ${consumer.kind} ${consumer.name}`, 76, () => consumerNode(consumer), { isTroubled: tone(consumer) === "bad" });
    const topic = (name, side) => node(name === HIDDEN ? `${side} ${own}` : `topic ${name}`, 32, () => topicNode(name));
    const database = (name, side) => node(`${side} ${name}`, 32, () => databaseNode(name));
    if (consumer.source) edges.push([database(consumer.source, "source"), own]);
    for (const name of consumer.reads) edges.push([topic(name, "in"), own]);
    for (const name of consumer.writes) edges.push([own, topic(name, "out")]);
    for (const name of consumer.sinks) edges.push([own, database(name, "sink")]);
  }
  return [[...nodes.values()], edges];
}

function drawing(part) {
  const { width, height, boxes, lines } = layout(part);
  const troubled = new Set(part.nodes.filter((node) => node.isTroubled).map((node) => node.id));
  return h("svg", { width, height },
    lines.map(({ edge, path }) => h(`path.edge.${troubled.has(edge[1]) ? "held" : ""}`, { d: path })),
    boxes.map(({ x, y, node }) => h("foreignObject", { x: x - NODE_WIDTH / 2, y, width: NODE_WIDTH, height: node.height }, node.draw())));
}

function flow({ total, consumers }) {
  const parts = connected(...graphOf(consumers)).sort((a, b) => b.nodes.length - a.nodes.length);
  return card("Data flow", [
    total > consumers.length && notice(`Only ${number(consumers.length)} of ${count(total, "consumer")} are drawn, the troubled ones first. Filter the list to see others.`, "info"),
    h("div.scroll.flow", { tabindex: 0, role: "group", "aria-label": "Data flow" }, parts.map(drawing)),
  ]);
}

// ---- the views

function troubles({ troubled, consumers }, aside) {
  const rows = consumers.filter((row) => row.needs_attention);
  return troubled > 0 && card(`${count(troubled, "consumer")} ${troubled === 1 ? "needs" : "need"} attention`, table("Consumers that need attention", TROUBLES, rows), aside);
}

/** For the overview. */
export const troubledConsumers = (page, limit) =>
  h("div.unasked", live(page, withQuery(api`/consumers`, { limit }), (list) => troubles(list, link(to`/consumers`, "All consumers")), 2000));

/** For a topic: those that the lists of its groups and queues do not show as what they are. */
export function otherConsumers(page, topic) {
  const draw = ({ consumers }) => {
    const rows = consumers.filter(({ kind, reads }) => reads.includes(topic) && !["group", "queue"].includes(kind));
    return rows.length > 0 && card("Processors, projections and mirrors", table("Other consumers", COLUMNS.filter(([title]) => title !== "Tasks"), rows));
  };
  return h("div.unasked", live(page, withQuery(api`/consumers`, { topic, limit: DRAWN_MAX }), draw, 2000));
}

export function consumers(page) {
  const load = (signal) => json(withQuery(api`/consumers`, { q: page.query.get("q"), limit: DRAWN_MAX }), { signal });
  return [
    heading("Consumers", { about: "Everything that reads or writes topics in the background." }),
    live(page, load, (list) => [troubles(list), list.total > 0 && flow(list)], 2000),
    listing(page, {
      source: api`/consumers`,
      noun: "consumers",
      columns: COLUMNS,
      none: () => noneYet(page, "consumers", "Groups, queues, schedules, processors, projections and mirrors appear here once they run."),
    }),
  ];
}
