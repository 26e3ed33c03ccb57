// One topic: its messages, the newest of each key, its consumers, partitions and settings.

import { api, withQuery } from "../lib/api.js";
import { health } from "../lib/cluster.js";
import { fill, h } from "../lib/dom.js";
import { explanations } from "../lib/explanation.js";
import { count, duration, number, size, stored, topicRate, withUnits } from "../lib/format.js";
import { icon } from "../lib/icons.js";
import { messageTable } from "../lib/messages.js";
import { afterChange, badge, button, card, empty, facts, field, figures, heading, lagOf, link, live, noneYet, notice, table, tabs, to } from "../lib/parts.js";
import { plots } from "../lib/plot.js";
import { conditionsForm, conditionsOf, results } from "../lib/search.js";
import { send } from "../lib/send.js";
import { tail } from "../lib/tail.js";
import { alterTopic, deleteTopic } from "../lib/topic_forms.js";
import { otherConsumers } from "./consumers.js";
import { explainLink } from "./explain.js";
import { groupLink } from "./groups.js";
import { message } from "./message.js";
import { queueList } from "./queues.js";
import { queryAddress } from "./sql.js";

const KEYS_MAX = 500;
const AMOUNTS = ["newest 50", "newest 500", "oldest 50", "oldest 500"];

function messages(page, { name, mayWrite }) {
  const conditions = conditionsOf(page);
  const isAll = !Object.keys(conditions).length;
  const amount = AMOUNTS.find((each) => each === page.query.get("show")) ?? AMOUNTS[0];
  const [end, limit] = amount.split(" ");
  const url = withQuery(api`/topics/${name}/search`, { ...conditions, [end === "newest" ? "last" : "first"]: limit });
  const more = field("Show", h("select", { name: "show" }, AMOUNTS.map((each) => h("option", { selected: each === amount }, each))));
  return h("section.card", conditionsForm(page, "Search", { more }), results(page, url, {
    topic: name,
    mayWrite,
    isReversed: end === "newest",
    summary: ({ matches }) => (matches < limit ? `${count(matches, "message")} found` : `The ${amount}${isAll ? " messages" : " that match"}; there may be more`),
    none: isAll ? empty("No messages", "Nothing is stored in this topic.") : null,
  }));
}

function arriving(page, { name, mayWrite }) {
  const url = withQuery(api`/topics/${name}/tail`, conditionsOf(page));
  return h("section.card",
    conditionsForm(page, "Filter", { without: ["from", "until"] }),
    tail(page, url, "message", (opened) => messageTable([], mayWrite, opened)));
}

function keys(page, { name, mayWrite }) {
  const url = withQuery(api`/topics/${name}/keys`, { ...conditionsOf(page), limit: KEYS_MAX });
  return h("section.card", conditionsForm(page, "Search"), results(page, url, {
    topic: name,
    mayWrite,
    summary: (end) => `The newest record of ${end.matches < end.keys ? `${number(end.matches)} of ` : ""}${count(end.keys, "key")}`,
    none: empty("No keys", "No stored message has a key and meets the conditions."),
  }));
}

function partitions(page, { name }) {
  const replica = (row) => (node) => [row.in_sync.includes(node) ? h("span.tag", node) : badge(`${node} out of sync`, "warn"), " "];
  const isWell = (row) => row.leader && row.in_sync.length >= row.replicas.length;
  const draw = (topic) => card("Partitions", table("Partitions", [
    ["Partition", (row) => link(to`/topics/${name}/${row.partition}`, row.partition)],
    ["Leader", (row) => row.leader ?? badge("None", "bad")],
    ["Replicas", (row) => [row.replicas.map(replica(row)), !isWell(row) && explainLink("partition", `${name}/${row.partition}`)]],
    ["First offset", (row) => number(row.start), "number.wide"],
    ["Next offset", (row) => number(row.end), "number"],
    ...(topic.settings.was_tiered
      ? [["Local", (row) => size(row.bytes), "number.wide"], ["Remote", (row) => size(row.remote_bytes), "number.wide"]]
      : [["Size", (row) => size(row.bytes), "number.wide"]]),
  ], topic.partition_list));
  return [plots(page, { topic: name }), live(page, api`/topics/${name}`, draw, 1000)];
}

function consumers(page, { name }) {
  const draw = (topic) => card("Groups", [topic.unknown && notice(topic.unknown, "warn"), topic.groups.length
    ? table("Groups", [["Group", (row) => groupLink(row.name)], ["Lag", lagOf, "number"]], topic.groups)
    : !topic.unknown && noneYet(page, "groups", "They appear here once they read this topic.")]);
  return [live(page, api`/topics/${name}`, draw, 1000), queueList(page, name), otherConsumers(page, name)];
}

function settings(page, { name }) {
  return live(page, api`/topics/${name}`, (topic) => card("Settings", facts(withUnits(topic.settings))), 2000);
}

function kept({ cleanup, retention_ms, retention_bytes }) {
  if (cleanup === "compact") return "Each key";
  return [retention_ms && duration(retention_ms / 1000), retention_bytes && size(retention_bytes)].filter(Boolean).join(", ") || "All";
}

const READING_TABS = [
  ["messages", "Messages", messages],
  ["tail", "Live tail", arriving],
  ["keys", "Keys", keys],
];
const OTHER_TABS = [
  ["consumers", "Consumers", consumers],
  ["partitions", "Partitions", partitions],
  ["settings", "Settings", settings],
];

export function topic(page, name) {
  const [actions, content, trouble] = [h("div.actions"), h("div.stack"), explanations(page, "topic")];
  let newest;

  function begin(topic) {
    const { read: mayRead, write: mayWrite } = topic.may;
    const offered = mayRead ? [...READING_TABS, ...OTHER_TABS] : OTHER_TABS;
    const tab = (offered.find(([value]) => value === page.query.get("tab")) ?? offered[0])[2];
    const show = () => fill(content, tabs(page, offered), tab(page, { name, mayWrite }));
    fill(actions,
      mayRead && topic.holds_events && h("a.button", { href: to`/streams/${name}` }, icon("streams"), "Streams"),
      mayRead && page.me.sql && h("a.button", { href: queryAddress(topic.table) }, icon("sql"), "Query"),
      mayWrite && button([icon("send"), "Publish"], () => send(name)),
      topic.may_alter && button("Edit settings", () => alterTopic(page, newest)),
      topic.may_delete && button("Delete topic", () => deleteTopic(page, newest)));
    show();
    if (tab === messages || tab === keys) afterChange(page, show); // the others follow by themselves
  }

  const summary = live(page, api`/topics/${name}`, (topic) => {
    newest = topic;
    if (!content.firstChild) begin(topic);
    trouble.of(topic.leaderless || topic.under_replicated ? [name] : []);
    return figures(["Offsets", stored(topic)], ["Rate", topicRate(topic)],
      ...(topic.settings.was_tiered ? [["Local", size(topic.bytes)], ["Remote", size(topic.remote_bytes)]] : [["Size", size(topic.bytes)]]),
      ["Partitions", [number(topic.partitions), h("small.muted.wide", ` × ${count(topic.replicas, "replica")}`)]],
      ["Keeps", kept(topic.settings)], ["State", badge(...health(topic))]);
  }, 1000);
  return [heading(name, { under: link(to`/topics`, "Topics"), actions }), summary, trouble, content];
}

/** /topics/orders/2 has the messages of a partition, and with ?offset=4711 one of them. */
export function partition(page, name, index) {
  if (page.query.has("offset")) return message(page, name, index, page.query.get("offset"));
  page.query.set("partition", index);
  history.replaceState(null, "", `${to`/topics/${name}`}?${page.query}`);
  return topic(page, name);
}
