// Messages as rows that open, and in full.

import { cut, textOf } from "./format.js";
import { h } from "./dom.js";
import { icon } from "./icons.js";
import { block, button, cells, coloured, facts, link, muted, table, to, unseen, when } from "./parts.js";
import { send } from "./send.js";

const PREVIEW_MAX = 240;

export const messageAddress = ({ topic, partition, offset }) => to`/topics/${topic}/${partition}/${offset}`;
export const positionLink = (message) => link(messageAddress(message), `${message.partition}/${message.offset}`);

export function keyOf(message) {
  const key = message.decoded_key ?? textOf(message.key);
  return key == null ? muted("none") : h("span.mono", key === "" ? muted("empty") : key);
}

/** Indented JSON on one line. */
export const jsonPreview = (text) =>
  coloured(cut(text.slice(0, 8 * PREVIEW_MAX).replace(/,\n */g, ", ").replace(/\n */g, ""), PREVIEW_MAX));

const bytesOf = (message) => message.text ?? textOf(message.payload) ?? "null";

export const preview = (message) =>
  h("span.mono", message.json == null ? cut(bytesOf(message), PREVIEW_MAX) : jsonPreview(message.json));

export function contents(message) {
  const headers = (message.all_headers ?? Object.entries(message.headers)).map(([name, value]) => [name, textOf(value)]);
  const hasSchema = message.decoded !== undefined && (message.text ?? "\0").startsWith("\0");
  const form = hasSchema ? "decoded by its schema" : message.json != null ? "JSON" : message.text != null ? "text" : "bytes";
  const types = message.types?.values ?? message.types?.model;
  return h("div.contents",
    h("div", h("p.label", "Payload ", muted(form)), block(message.json == null ? bytesOf(message) : coloured(message.json))),
    h("div",
      h("p.label", "Key"), h("p.wrap", keyOf(message)),
      message.timestamp && [h("p.label", "Timestamp"), h("p.mono", message.timestamp)],
      types && [h("p.label", "Types"), h("p.mono.wrap", JSON.stringify(types))],
      h("p.label", "Headers"), headers.length ? facts(headers) : h("p", muted("none"))));
}

export const sendAgain = (message) => button([icon("send"), "Edit and send again"], () => send(message.topic, message));

/** A table whose rows open to show `details(row)`. `element.row(row)` makes another row. */
export function openable(label, columns, rows, details, opened = () => {}) {
  const toggle = () => h("button.plain.toggle", { type: "button", "aria-expanded": "false", "aria-label": "Details" }, icon("open"));
  const all = [[unseen("Details"), toggle, "tight"], ...columns];
  const row = (item) => {
    const element = cells(all, item);
    element.className = "openable";
    element.onclick = ({ target, currentTarget: shown }) => {
      if (target.closest("a") || !(target.closest("button") || getSelection().isCollapsed)) return;
      const control = shown.querySelector(".toggle");
      const isOpen = control.ariaExpanded === "true";
      control.ariaExpanded = String(!isOpen);
      if (isOpen) return shown.nextSibling.remove();
      shown.after(h("tr.details", h("td", { colspan: all.length }, h("div.stack", details(item)))));
      opened();
    };
    return element;
  };
  return Object.assign(table(label, all, rows, row), { row });
}

const COLUMNS = [
  ["Position", positionLink, "mono.tight"],
  ["Time", (message) => when(message.timestamp), "tight.wide"],
  ["Key", keyOf, "key"],
  ["Payload", preview, "rest"],
];

export function messageTable(messages, mayWrite, opened) {
  const details = (message) => [contents(message), mayWrite && h("div.actions", sendAgain(message))];
  return openable("Messages", COLUMNS, messages, details, opened);
}
