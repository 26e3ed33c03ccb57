// The timeline of a workflow, and the form that sends it a signal.

import { api, withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { capitalized, took } from "../lib/format.js";
import { openable } from "../lib/messages.js";
import { badge, button, dialog, field, labelled, link, live, muted, oneLine, to, when } from "../lib/parts.js";

const TONES = { done: "good", running: "good", waiting: "warn", retrying: "warn", failed: "bad", expired: "warn", "timed out": "warn" };

/** Keeps the digits of large numbers, where the browser can. */
function exactJson(text) {
  try {
    return JSON.parse(text, (_, value, parsed) => (typeof value === "number" && parsed?.source && JSON.rawJSON ? JSON.rawJSON(parsed.source) : value));
  } catch {
    throw new Error('The value is not JSON. Write text as "text", and null for no value.');
  }
}

function sendSignal(topic, id, awaited) {
  const name = h("input", { required: true, pattern: ".*\\S.*", value: awaited ?? "" });
  const value = h("textarea", { rows: 4, required: true, placeholder: '"text", 7, {"a": 1}, or null for no value' });
  const about = h("p", `${id} keeps the signal until it waits for one of this name.`);
  dialog("Send a signal", [about, field("Name", name), field("Value as JSON", value)], "Send the signal", async (change) => {
    const signal = { id, name: name.value.trim(), value: exactJson(value.value) };
    await change(api`/tasks/${topic}/signal`, (key) => ({ ...signal, signal_id: key }));
    return "The signal is stored.";
  });
}

const childLink = ({ child, name }) => link(withQuery(to`/tasks/${child.split(":")[0]}`, { q: child }), name);
const seconds = (step) => Math.max(0, new Date(step.ended_at) - new Date(step.started_at)) / 1000;

const COLUMNS = [
  ["Started", (step) => when(step.started_at), "tight.wide"],
  ["Kind", (step) => capitalized(step.kind), "tight.wide"],
  ["Name", (step) => (step.child ? childLink(step) : step.name), "key"],
  ["State", (step) => badge(capitalized(step.state), TONES[step.state] ?? ""), "tight"],
  ["Took", (step) => step.ended_at && took(seconds(step)), "number.tight.wide"],
  ["Result or error", (step) => (step.until && !step.ended_at ? h("span", "Until ", when(step.until)) : oneLine(step.error ?? step.value)), "rest"],
];

const details = ({ value, error }) => labelled("Error", error) || labelled("Result", value) || muted("It has no result.");

export function timeline(page, topic, id, maySignal) {
  const draw = ({ steps }) => {
    const awaited = steps.findLast((step) => step.kind === "wait" && step.state === "waiting")?.name;
    return steps.length > 0 && [
      openable("Timeline", COLUMNS, steps, details),
      maySignal && h("div.actions", button("Send a signal", () => sendSignal(topic, id, awaited))),
    ];
  };
  return live(page, withQuery(api`/tasks/${topic}/steps`, { id }), draw, 2000);
}
