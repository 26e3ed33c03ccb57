// The list of topics.

import { api } from "../lib/api.js";
import { health } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { number, size, stored, topicRate } from "../lib/format.js";
import { badge, button, command, heading, listing, noneYet, topicLink } from "../lib/parts.js";
import { createTopic } from "../lib/topic_forms.js";

const SORTS = [["name", "By name"], ["rate", "By rate"], ["messages", "By offsets"], ["bytes", "By size"]];

function tags(topic) {
  const all = [topic.holds_events && "events", topic.kind === "cdc" && "feed", topic.compacted && "compacted"];
  return all.filter(Boolean).map((tag) => [" ", h("span.tag", tag)]);
}

export const TOPIC_FIGURES = [
  ["State", (topic) => badge(...health(topic))],
  ["Partitions", (topic) => number(topic.partitions), "number.wide"],
  ["Replicas", (topic) => number(topic.replicas), "number.wide"],
  ["Rate", (topic) => topicRate(topic), "number.wide"],
  ["Offsets", stored, "number"],
  ["Size", (topic) => [size(topic.bytes), topic.remote_bytes > 0 && h("small.muted", ` + ${size(topic.remote_bytes)} remote`)], "number.wide"],
];

export function topics(page) {
  return [
    heading("Topics", { actions: page.me.may_create && button("Create topic", () => createTopic(page), "primary") }),
    listing(page, {
      source: api`/topics`,
      noun: "topics",
      sorts: SORTS,
      columns: [["Topic", (topic) => [topicLink(topic.name), tags(topic)]], ...TOPIC_FIGURES],
      none: () => noneYet(page, "topics", "Create one with ", command("aegis topic create orders"), "."),
    }),
  ];
}
