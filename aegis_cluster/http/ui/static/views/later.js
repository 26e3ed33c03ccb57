// Messages that wait for their time.

import { api, json, parseExactly, withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, number, size, time } from "../lib/format.js";
import { contents, keyOf, openable, preview } from "../lib/messages.js";
import { button, card, dialog, empty, heading, link, live, muted, table, to, topicLink, when } from "../lib/parts.js";

const MESSAGES_MAX = 200;
const none = () => empty("Nothing waits", "Messages that are published with a delay are here until they are due.");

export function later(page) {
  const draw = ({ topics }) => (topics.length
    ? table("Topics with delayed messages", [
      ["Topic", (row) => link(to`/later/${row.topic}`, row.topic)],
      ["Next is due", (row) => when(row.next_due)],
      ["Messages", (row) => number(row.messages), "number"],
      ["Size", (row) => size(row.size), "number.wide"],
    ], topics)
    : none());
  return [heading("Delayed messages"), h("section.card", live(page, api`/later`, draw, 2000))];
}

export function waitingMessages(page, topic) {
  const cancel = ({ id, due }) =>
    dialog("Cancel this message", h("p", `It is due at ${time(due)}. If you cancel it, it is never delivered.`), "Cancel the message", async (change) => {
      const { cancelled } = await change(api`/later/${topic}/cancel`, { id });
      list.reload();
      return cancelled ? "The message is cancelled." : "The message was no longer waiting.";
    });
  const draw = ({ messages }) => (messages.length
    ? [
      openable("Delayed messages", [["Due", (row) => when(row.due), "tight"], ["Key", keyOf, "key.wide"], ["Payload", preview, "rest"]],
        messages, (row) => [contents(row), row.may_cancel && h("div.actions", button("Cancel this message", () => cancel(row)))]),
      h("footer", muted(count(messages.length, "message"), messages.length === MESSAGES_MAX && "; there may be more")),
    ]
    : none());
  const load = (signal) => json(withQuery(api`/later/${topic}`, { limit: MESSAGES_MAX }), { signal, parse: parseExactly });
  const list = live(page, load, draw);
  return card("Not yet due", list, button("Refresh", list.reload));
}

export function waiting(page, topic) {
  return [heading(topic, { under: [link(to`/later`, "Delayed messages"), " / ", topicLink(topic)] }), waitingMessages(page, topic)];
}
