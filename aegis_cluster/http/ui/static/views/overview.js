// The nodes, their leaders, and what flows through them.

import { api, withQuery } from "../lib/api.js";
import { watch } from "../lib/cluster.js";
import { h, patch } from "../lib/dom.js";
import { explanations } from "../lib/explanation.js";
import { number, size, stored, topicRate } from "../lib/format.js";
import { badge, card, figures, heading, lagOf, link, live, meter, muted, noneYet, notice, table, to, topicLink } from "../lib/parts.js";
import { plots } from "../lib/plot.js";
import { troubledConsumers } from "./consumers.js";
import { groupLink, groupState } from "./groups.js";

const EXPLAINED_MAX = 2;
const ROWS = 5;

function nodeState(node) {
  if (!node.alive) return badge("Down", "bad");
  return node.state && node.state !== "active" ? badge(node.state, "warn") : badge("Up", "good");
}

function nodes(cluster, { embedded }) {
  const most = Math.max(...cluster.nodes.map((node) => node.replicas ?? 0));
  return table("Nodes", [
    ["Node", (node) => [h("strong", node.name), " ", node.name === cluster.controller && h("span.tag", "controller")]],
    ["State", nodeState],
    ["Leaders", (node) => h("div.actions", h("span.figure", number(node.leaders)), meter(`Leaders on ${node.name}`, node.leaders, most))],
    ["Replicas", (node) => number(node.replicas), "number.wide"],
    ["Free disk", ({ disk }) => (disk?.is_low ? badge(size(disk.free_bytes), "warn") : size(disk?.free_bytes)), "number.wide"],
    ["Address", (node) => muted(embedded ? "embedded" : node.endpoint, node.rack && ` in ${node.rack}`), "mono.wide"],
    ["Version", (node) => muted(node.version), "wide"],
  ], cluster.nodes);
}

function verdict({ attention, details }) {
  return attention?.length > 0 && notice([`Needs attention: ${attention.join("; ")}.`, ...details].join("\n"));
}

function totals(cluster) {
  const up = cluster.nodes.filter((node) => node.alive).length;
  return figures(
    ["Nodes up", `${up} of ${cluster.nodes.length}`, up < cluster.nodes.length ? "bad" : ""],
    ["Topics", number(cluster.topics)],
    ["Partitions", [number(cluster.partitions), cluster.hidden_partitions > 0 && h("small.muted", ` + ${number(cluster.hidden_partitions)} hidden`)]],
    ["Without a leader", number(cluster.leaderless), cluster.leaderless ? "bad" : ""],
    ["Under-replicated", number(cluster.under_replicated), cluster.under_replicated ? "warn" : ""]);
}

function busiest(page, { topics }) {
  if (!topics.length) return noneYet(page, "topics", "They appear here once something is published.");
  return table("Busiest topics", [
    ["Topic", (topic) => topicLink(topic.name)],
    ["Rate", (topic) => topicRate(topic), "number"],
    ["Offsets", stored, "number"],
    ["Size", (topic) => size(topic.bytes), "number.wide"],
  ], topics);
}

function furthestBehind(page, { groups }) {
  if (!groups.length) return noneYet(page, "groups", "They appear here once a consumer joins one.");
  return table("Groups with most lag", [
    ["Group", (group) => groupLink(group.name)],
    ["State", groupState],
    ["Lag", lagOf, "number"],
  ], groups);
}

export function overview(page) {
  const [top, list, troubled] = [h("div.stack"), h("div"), explanations(page, "topic")];
  watch(({ cluster, problem }) => {
    if (!cluster) return;
    patch(top, verdict(cluster), totals(cluster));
    patch(list, card("Nodes", nodes(cluster, page.me)));
    for (const part of [top, list]) part.classList.toggle("stale", Boolean(problem));
    troubled.of(cluster.troubled.slice(0, EXPLAINED_MAX));
  }, page.signal);
  return [
    heading("Overview"),
    !page.me.sees_nodes && notice("The nodes are hidden, because you lack permission to describe the cluster.", "info"),
    top,
    troubledConsumers(page, ROWS),
    plots(page),
    list,
    troubled,
    h("div.pair",
      card("Busiest topics", live(page, withQuery(api`/topics`, { sort: "rate", limit: ROWS }), (list) => busiest(page, list), 2000), link(to`/topics`, "All topics")),
      card("Groups with most lag", live(page, withQuery(api`/groups`, { sort: "lag", limit: ROWS }), (list) => furthestBehind(page, list), 2000), link(to`/groups`, "All groups"))),
  ];
}
