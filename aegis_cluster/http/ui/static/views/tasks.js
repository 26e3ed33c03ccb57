// Tasks, with their states, attempts and results.

import { api, json, post, withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration, number } from "../lib/format.js";
import { openable } from "../lib/messages.js";
import {
  badge, block, button, choice, command, dialog, empty, facts, filter, heading, link, listing, live, muted, noneYet, notice, table, tabs, to, topicLink, when,
} from "../lib/parts.js";

const PAGE_SIZE = 50;
const TONES = { delayed: "", waiting: "", running: "good", retrying: "warn", succeeded: "good", failed: "bad", cancelled: "", expired: "warn" };
const STEP_TONES = { done: "good", waiting: "warn", failed: "bad", expired: "warn" };
const UNFINISHED = ["delayed", "waiting", "running", "retrying"];

const title = (state) => state[0].toUpperCase() + state.slice(1);
const line = (text) => text && h("span.mono", text.replace(/\s+/g, " ").slice(0, 200));
const part = (label, text) => text && h("div", h("p.label", label), block(text));
const took = (seconds) => (seconds == null ? "" : seconds < 1 ? `${Math.round(seconds * 1000)} ms` : duration(seconds));

/** Keeps the digits of large numbers, where the browser can. */
function exactJson(text) {
  try {
    return JSON.parse(text, (_, value, parsed) => (typeof value === "number" && parsed?.source && JSON.rawJSON ? JSON.rawJSON(parsed.source) : value));
  } catch {
    throw new Error('The value is not JSON. Write text as "text".');
  }
}

export function tasks(page) {
  const open = (event) => {
    event.preventDefault();
    const id = input.value.trim();
    const found = form.appendChild(link(withQuery(to`/tasks/${id.split(":")[0]}`, { q: id }), ""));
    found.click();
    found.remove();
  };
  const input = h("input", { type: "search", required: true, pattern: "[^:]+:.+", placeholder: "TOPIC:…", "aria-label": "The ID of a task" });
  const form = h("form.actions", { onsubmit: open }, input, h("button", "Find the task"));
  return [
    heading("Tasks"),
    h("section.card", h("header", form)),
    listing(page, {
      source: api`/queues`,
      noun: "queues",
      columns: [
        ["Tasks of", (row) => link(to`/tasks/${row.topic}`, row.topic)],
        ["Queue", (row) => link(to`/queues/${row.topic}/${row.name}`, row.name)],
        ["Unfinished", (row) => number(row.lag), "number"],
        ["In work", (row) => number(row.held), "number.wide"],
      ],
      none: () => noneYet(page, "queues", "A ", command("Worker"), " runs what ", command("engine.enqueue(…)"), " stores."),
    }),
  ];
}

export function taskList(page, topic) {
  const cancel = ({ id }) =>
    dialog("Cancel this task", h("p", `${id} never starts. If it runs, its handler is interrupted.`), "Cancel the task", async () => {
      const { cancelled } = await post(api`/tasks/${topic}/cancel`, { id });
      list.reload();
      return cancelled ? "The task is cancelled." : "The task had finished already.";
    });

  const resolve = (verb, { id }, text, said) =>
    dialog(`${title(verb)} this task`, h("p", text), `${title(verb)} the task`, async () => {
      const done = await post(api`/tasks/${topic}/${verb}`, { id });
      list.reload();
      return done.count ? said : "The task is no longer failed.";
    });

  const cancelKey = () => {
    const input = h("input", { required: true, "aria-label": "Key" });
    const text = h("p", `All delayed, waiting and running tasks of ${topic} with this key are cancelled. This cannot be undone.`);
    dialog("Cancel by key", [text, input], "Cancel the tasks", async () => {
      const done = await post(api`/tasks/${topic}/cancel-key`, { key: input.value });
      list.reload();
      return `${count(done.count, "task")} cancelled.`;
    });
  };

  const signal = ({ id }, awaited) => {
    const name = h("input", { required: true, value: awaited ?? "", placeholder: "Name", "aria-label": "Name" });
    const value = h("textarea", { rows: 4, placeholder: "Value as JSON", "aria-label": "Value as JSON" });
    dialog("Send a signal", [h("p", `${id} keeps the signal until it waits for one of this name.`), name, value], "Send the signal", async () => {
      await post(api`/tasks/${topic}/signal`, { id, name: name.value, value: exactJson(value.value.trim() || "null") });
      list.reload();
      return "The signal is stored.";
    });
  };

  const timeline = (task) =>
    live(page, withQuery(api`/tasks/${topic}/steps`, { id: task.id }), ({ steps }) => steps.length > 0 && [
      table("Timeline", [
        ["Started", (step) => when(step.started_at), "tight.wide"],
        ["Kind", (step) => title(step.kind), "tight.wide"],
        ["Name", (step) => (step.child ? link(withQuery(to`/tasks/${step.child.split(":")[0]}`, { q: step.child }), step.name) : step.name), "key"],
        ["State", (step) => badge(title(step.state), STEP_TONES[step.state] ?? ""), "tight"],
        ["Took", (step) => step.ended_at && took(Math.max(0, new Date(step.ended_at) - new Date(step.started_at)) / 1000), "number.tight.wide"],
        ["Result or error", (step) => (step.until && !step.ended_at ? h("span", "Until ", when(step.until)) : line(step.error ?? step.value)), "rest"],
      ], steps),
      [...UNFINISHED, "failed"].includes(task.state) && h("div.actions",
        button("Send a signal", () => signal(task, steps.findLast((step) => step.kind === "wait" && step.state === "waiting")?.name))),
    ]);

  const details = (task) => [
    facts([
      ["ID", task.id], ["Function", task.function], ["Key", task.key], ["Priority", task.priority],
      ...["enqueued", "due", "expires", "started", "finished"].filter((name) => task[`${name}_at`]).map((name) => [title(name), h("span", when(task[`${name}_at`]))]),
    ]),
    task.waiting_reason && notice(task.waiting_reason, "warn"),
    timeline(task),
    part("Payload", task.payload),
    part("Progress", task.progress),
    part("Result", task.result),
    part("Error", task.traceback || task.error),
    task.history.length > 0 && table("Attempts", [
      ["Attempt", (row) => number(row.number), "number.tight"],
      ["Worker", (row) => row.worker || muted("unknown"), "wrap"],
      ["Started", (row) => row.started_at && when(row.started_at), "wide"],
      ["Took", (row) => took(row.seconds), "number.tight"],
      ["Error", (row) => row.error, "wrap"],
    ], task.history),
    UNFINISHED.includes(task.state) && h("div.actions", button("Cancel this task", () => cancel(task))),
    task.state === "failed" && h("div.actions",
      button("Retry this task", () => resolve("retry", task, `${task.id} runs again, with all its attempts.`, "The task runs again.")),
      button("Dismiss this task", () => resolve("dismiss", task, `${task.id} becomes cancelled, and cannot be retried afterwards.`, "The task is dismissed."))),
  ];

  const change = (parameters) => {
    page.remember(parameters);
    list.reload();
  };

  const draw = ({ tasks }) => {
    if (tasks[0]?.state === "unknown") return empty("Unknown task", "No task has this ID.");
    if (!tasks.length) return empty("No such tasks", "A task is a message that ", command("engine.enqueue(…)"), " has stored.");
    return [
      openable("Tasks", [
        ["ID", (row) => row.id.slice(topic.length + 1), "mono.tight"],
        ...(tasks.some((row) => row.function) ? [["Function", (row) => row.function, "key"]] : []),
        ["State", (row) => badge(title(row.state), TONES[row.state]), "tight"],
        ["Enqueued", (row) => row.enqueued_at && when(row.enqueued_at), "tight.wide"],
        ["Attempts", (row) => number(row.attempts), "number.tight.wide"],
        ["Payload", (row) => line(row.payload), "rest.half.wide"],
        ["Result, error or progress", (row) => line(row.result ?? row.error ?? row.waiting_reason ?? row.progress), "rest.half"],
      ], tasks, details),
      h("footer", muted(count(tasks.length, "task")), h("div.actions",
        page.query.get("before") && button("Newest", () => change({ before: null })),
        tasks.length === PAGE_SIZE && button("Older", () => change({ before: tasks.at(-1).id })))),
    ];
  };

  const load = (signal) => {
    const wanted = page.query.get("q")?.trim();
    const id = wanted && (wanted.startsWith(`${topic}:`) ? wanted : `${topic}:${wanted}`);
    return json(withQuery(api`/tasks/${topic}`, { id, state: page.query.get("state"), function: page.query.get("function"), before: page.query.get("before"), limit: PAGE_SIZE }), { signal });
  };
  const list = live(page, load, draw);
  const states = [["", "All states"], ...Object.keys(TONES).map((state) => [state, title(state)])];
  const functionInput = h("input", {
    type: "search", placeholder: "Function", "aria-label": "Function", value: page.query.get("function"),
    onchange: ({ target }) => change({ function: target.value.trim() || null, before: null }),
  });
  return h("section.card",
    h("header", filter(page, "Find a task by its ID", list.reload),
      h("div.actions", functionInput, choice("State", states, page.query.get("state") ?? "", (state) => change({ state, before: null })), button("Refresh", list.reload),
        button("Cancel by key", cancelKey))),
    list);
}

/** The counts and run times of each function, with links to its tasks. */
function functions(page, topic) {
  const tasksLink = (row, text, state) =>
    row.function == null ? text : link(withQuery(to`/tasks/${topic}`, { function: row.function, state }), text);
  const draw = ({ functions, incomplete, per_state }) => {
    if (!functions.length) return empty("No tasks", "Functions appear here once they have tasks.");
    const counts = Object.keys(functions[0].counts).map((state) =>
      [title(state), (row) => (row.counts[state] ? tasksLink(row, number(row.counts[state]), state) : muted("0")), "number"]);
    return [
      incomplete.length > 0 && notice(`More than ${number(per_state)} tasks are ${incomplete.join(" and ")}. Only so many of each state are counted.`, "warn"),
      table("Functions", [
        ["Function", (row) => tasksLink(row, row.function ?? muted("none")), "wrap"],
        ...counts,
        ["Median run time", (row) => took(row.median_seconds), "number"],
        ["Longest", (row) => took(row.max_seconds), "number"],
      ], functions),
    ];
  };
  const list = live(page, api`/tasks/${topic}/functions`, draw);
  return h("section.card", h("header", h("div.actions", button("Refresh", list.reload))), list);
}

export function tasksOf(page, topic) {
  return [heading(topic, { under: [link(to`/tasks`, "Tasks"), " / ", topicLink(topic)] }),
    tabs(page, [["tasks", "Tasks"], ["functions", "Functions"]]),
    (page.query.get("tab") === "functions" ? functions : taskList)(page, topic)];
}
