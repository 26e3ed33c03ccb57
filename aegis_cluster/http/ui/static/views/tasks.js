// Tasks, with their states, attempts and results.

import { api, json, withQuery } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { capitalized, count, number, took } from "../lib/format.js";
import { openable } from "../lib/messages.js";
import {
  badge, button, choice, command, dialog, empty, facts, failedCount, filter, heading, labelled, link, listing, live, muted, noneYet, notice, oneLine, table, tabs, to, topicLink, when,
} from "../lib/parts.js";
import { functions } from "./functions.js";
import { timeline } from "./timeline.js";

const PAGE_SIZE = 50;
const TONES = { delayed: "", waiting: "", running: "good", retrying: "warn", succeeded: "good", failed: "bad", cancelled: "", expired: "warn" };
const UNFINISHED = ["delayed", "waiting", "running", "retrying"];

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
        ["Failed", failedCount, "number"],
      ],
      none: () => noneYet(page, "queues", "A ", command("Worker"), " runs what ", command("engine.enqueue(…)"), " stores."),
    }),
  ];
}

export function taskList(page, topic) {
  const cancel = ({ id, state }) =>
    dialog("Cancel this task", h("p", `If you cancel ${id}, ${state === "running" ? "its handler is interrupted" : "it does not go on"}. What it has done is not undone, and it cannot be retried.`), "Cancel the task", async (change) => {
      const { cancelled } = await change(api`/tasks/${topic}/cancel`, { id });
      list.reload();
      return cancelled ? "The task is cancelled." : "The task had finished already.";
    });

  const resolve = (verb, { id }, text, said) =>
    dialog(`${capitalized(verb)} this task`, h("p", text), `${capitalized(verb)} the task`, async (change) => {
      const done = await change(api`/tasks/${topic}/${verb}`, { id });
      list.reload();
      return done.count ? said : "The task is no longer failed.";
    });

  const cancelKey = () => {
    const input = h("input", { required: true, "aria-label": "Key" });
    const text = h("p", `All delayed, waiting and running tasks of ${topic} with this key are cancelled. This cannot be undone.`);
    dialog("Cancel by key", [text, input], "Cancel the tasks", async (change) => {
      const done = await change(api`/tasks/${topic}/cancel-key`, { key: input.value });
      list.reload();
      return `${count(done.count, "task")} cancelled.`;
    });
  };

  const details = (task, mayChange) => [
    facts([
      ["ID", task.id], ["Function", task.function], ["Key", task.key], ["Priority", task.priority],
      ...["enqueued", "due", "expires", "started", "finished"].filter((name) => task[`${name}_at`]).map((name) => [capitalized(name), h("span", when(task[`${name}_at`]))]),
    ]),
    task.waiting_reason && notice(task.waiting_reason, "warn"),
    timeline(page, topic, task.id, mayChange && [...UNFINISHED, "failed"].includes(task.state)),
    labelled("Payload", task.payload),
    labelled("Progress", task.progress),
    labelled("Result", task.result),
    labelled("Error", task.traceback || task.error),
    task.history.length > 0 && table("Attempts", [
      ["Attempt", (row) => number(row.number), "number.tight"],
      ["Worker", (row) => row.worker || muted("unknown"), "wrap"],
      ["Started", (row) => row.started_at && when(row.started_at), "wide"],
      ["Took", (row) => took(row.seconds), "number.tight"],
      ["Error", (row) => row.error, "wrap"],
    ], task.history),
    mayChange && UNFINISHED.includes(task.state) && h("div.actions", button("Cancel this task", () => cancel(task))),
    mayChange && task.state === "failed" && h("div.actions",
      button("Retry this task", () => resolve("retry", task, `${task.id} runs again, with all its attempts.`, "The task runs again.")),
      button("Dismiss this task", () => resolve("dismiss", task, `${task.id} becomes cancelled, and cannot be retried afterwards.`, "The task is dismissed."))),
  ];

  const choose = (parameters) => {
    page.remember(parameters);
    list.reload();
  };

  const actions = h("span");
  const draw = ({ tasks, may_change }) => {
    patch(actions, may_change && button("Cancel by key", cancelKey));
    if (tasks[0]?.state === "unknown") return empty("Unknown task", "No task has this ID.");
    if (!tasks.length) return empty("No such tasks", "A task is a message that ", command("engine.enqueue(…)"), " has stored.");
    return [
      openable("Tasks", [
        ["ID", (row) => row.id.slice(topic.length + 1), "mono.tight"],
        ...(tasks.some((row) => row.function) ? [["Function", (row) => row.function, "key"]] : []),
        ["State", (row) => badge(capitalized(row.state), TONES[row.state]), "tight"],
        ["Enqueued", (row) => row.enqueued_at && when(row.enqueued_at), "tight.wide"],
        ["Attempts", (row) => number(row.attempts), "number.tight.wide"],
        ["Payload", (row) => oneLine(row.payload), "rest.half.wide"],
        ["Result, error or progress", (row) => oneLine(row.result ?? row.error ?? row.waiting_reason ?? row.progress), "rest.half"],
      ], tasks, (task) => details(task, may_change)),
      h("footer", muted(count(tasks.length, "task")), h("div.actions",
        page.query.get("before") && button("Newest", () => choose({ before: null })),
        tasks.length === PAGE_SIZE && button("Older", () => choose({ before: tasks.at(-1).id })))),
    ];
  };

  const load = (signal) => {
    const wanted = page.query.get("q")?.trim();
    const id = wanted && (wanted.startsWith(`${topic}:`) ? wanted : `${topic}:${wanted}`);
    const chosen = Object.fromEntries(["state", "function", "before"].map((name) => [name, page.query.get(name)]));
    return json(withQuery(api`/tasks/${topic}`, { id, ...chosen, q: page.query.get("calling"), limit: PAGE_SIZE }), { signal });
  };
  const list = live(page, load, draw, 2000);
  const states = [["", "All states"], ...Object.keys(TONES).map((state) => [state, capitalized(state)])];
  const functionInput = h("input", {
    type: "search", placeholder: "Function", "aria-label": "Function", value: page.query.get("function") ?? page.query.get("calling"),
    // A link names a whole function, and what is typed may be a part of its name.
    onchange: ({ target }) => choose({ calling: target.value.trim(), function: null, before: null }),
  });
  return h("section.card",
    h("header", filter(page, "Find a task by its ID", list.reload),
      h("div.actions", functionInput, choice("State", states, page.query.get("state") ?? "", (state) => choose({ state, before: null })), button("Refresh", list.reload), actions)),
    list);
}

export function tasksOf(page, topic) {
  return [heading(topic, { under: [link(to`/tasks`, "Tasks"), " / ", topicLink(topic)] }),
    tabs(page, [["tasks", "Tasks"], ["functions", "Functions"]]),
    (page.query.get("tab") === "functions" ? functions : taskList)(page, topic)];
}
