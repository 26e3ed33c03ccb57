// Queues, and the messages that their workers have given up.

import { api, json, parseExactly, withQuery } from "../lib/api.js";
import { fill, h, patch } from "../lib/dom.js";
import { explanations } from "../lib/explanation.js";
import { UNKNOWN, count, duration, number, withUnits } from "../lib/format.js";
import { icon } from "../lib/icons.js";
import { contents, keyOf, openable, positionLink, preview } from "../lib/messages.js";
import {
  badge, block, button, card, choice, command, dialog, empty, facts, failedCount, figures, filter, heading, link, listing, live, muted, noneYet, notice, table, tabs, to, topicLink, when,
} from "../lib/parts.js";
import { plots } from "../lib/plot.js";
import { send } from "../lib/send.js";
import { explainLink } from "./explain.js";
import { waitingMessages } from "./later.js";
import { taskList } from "./tasks.js";

const PAGE_SIZE = 50;
const LETTERS_EVERY_MS = 5000;

const deadCount = ({ dead_letters, unknown }) => h("span", { title: unknown }, number(dead_letters));

function state({ topic, name, consumers, lag, paused }) {
  if (paused) return badge("Paused", "warn");
  if (consumers) return badge("Active", "good");
  return lag ? [badge("No workers", "warn"), " ", explainLink("subscription", `${topic}/${name}`)] : badge("Idle");
}

/** The queues of one topic, or of all. */
export function queueList(page, topic) {
  return listing(page, {
    source: (parameters, signal) => json(withQuery(api`/queues`, { ...parameters, topic }), { signal }),
    noun: "queues",
    columns: [
      ["Queue", (row) => link(to`/queues/${row.topic}/${row.name}`, row.name)],
      ["Topic", (row) => topicLink(row.topic), "wide"],
      ["State", state],
      ["Workers", (row) => number(row.consumers), "number.wide"],
      ["Unsettled", (row) => number(row.lag), "number"],
      ["In work", (row) => number(row.held), "number.wide"],
      ["Failed", failedCount, "number"],
      ["Dead letters", deadCount, "number.wide"],
      ["Dead letters in", (row) => (row.dead_letter_topic ? topicLink(row.dead_letter_topic) : UNKNOWN), "wide"],
    ],
    none: () => noneYet(page, "queues", "A worker creates one with ", command("engine.persistent_subscription(…)"), "."),
  });
}

export const queues = (page) => [heading("Queues"), queueList(page)];

function deadLetters(page, { topic, name, may_repair, may_publish }) {
  const url = api`/queues/${topic}/${name}`;

  const replay = (title, text, body) => dialog(title, h("p", text), "Replay", async (change) => {
    const { replayed, remarks } = await change(`${url}/replay`, body);
    list.reload();
    return [`${count(replayed, "message")} replayed.`, ...remarks].join(" ");
  });

  const dismiss = (title, text, body) => dialog(title, h("p", text), "Dismiss", async (change) => {
    const done = await change(`${url}/dismiss`, body);
    list.reload();
    return `${count(done.count, "message")} dismissed.`;
  });

  const details = ({ error, traceback, message, partition, offset, is_unwritten }) => [
    (traceback || error) && h("div", h("p.label", "Error"), block([error && !traceback?.includes(error) && `${error}\n`, traceback])),
    message ? contents(message) : h("p.muted", "The message itself is no longer stored, or you may not read it."),
    is_unwritten && h("p.muted", "The next worker moves it to the topic of dead letters. Then it can be replayed."),
    h("div.actions",
      may_repair && !is_unwritten && button("Replay", () => replay("Replay this message", `The queue ${name} gets ${partition}/${offset} again, unchanged.`, { messages: [{ partition, offset }] })),
      may_repair && !is_unwritten && button("Dismiss", () => dismiss("Dismiss this message", `${partition}/${offset} leaves this list, and cannot be replayed afterwards.`, { messages: [{ partition, offset }] })),
      may_publish && message && button([icon("send"), "Edit and send again"], () =>
        send(topic, message, `This publishes a new message, which every queue of ${topic} gets. The letter stays in this list.`))),
  ];

  const skip = () => Math.max(Number.parseInt(page.query.get("skip"), 10) || 0, 0);
  const change = (parameters) => {
    page.remember(parameters);
    list.reload();
  };
  const turn = (text, start, isPossible) =>
    h("button", { type: "button", disabled: !isPossible, onclick: () => change({ skip: Math.max(start, 0) || null }) }, text);

  const draw = ({ letters, more, unknown }) => {
    const end = skip() + letters.length;
    if (!end) {
      if (unknown) return notice(unknown, "warn");
      return page.query.get("q") ? empty("No dead letters match", "The text is in no error, key or payload.") : empty("No dead letters", "No message is dead or parked.");
    }
    return [
      unknown && notice(unknown, "warn"),
      openable("Dead letters", [
        ["Position", (row) => positionLink({ ...row, topic }), "mono.tight.wide"],
        ["Kind", (row) => (row.kind === "dead" ? badge("Dead", "bad") : badge("Parked", "warn")), "tight.wide"],
        ["Since", (row) => when(row.died_at), "tight.wide"],
        ["Attempts", (row) => number(row.delivery_count), "number.tight.wide"],
        ["Key", (row) => row.message && keyOf(row.message), "key"],
        ["Error", (row) => row.error || muted("none given"), "rest.half"],
        ["Payload", (row) => row.message && preview(row.message), "rest.half.wide"],
      ], letters, details),
      h("footer", more || skip()
        ? [muted(letters.length ? `Letters ${number(skip() + 1)}–${number(end)}` : "No further letters"),
          h("div.actions", turn("Previous", skip() - PAGE_SIZE, skip() > 0), turn("Next", end, more))]
        : muted(count(end, "letter"))),
    ];
  };

  const parameters = () => ({ q: page.query.get("q"), sort: page.query.get("sort"), skip: skip(), limit: PAGE_SIZE });
  const load = (signal) => json(withQuery(`${url}/dead`, parameters()), { signal, parse: parseExactly });
  const list = live(page, load, draw, LETTERS_EVERY_MS);
  return h("section.card",
    h("header", filter(page, "Search errors, keys and payloads", list.reload),
      h("div.actions",
        choice("Order", [["newest", "Newest first"], ["oldest", "Oldest first"]], page.query.get("sort"), (sort) => change({ sort, skip: null })),
        button("Refresh", list.reload),
        may_repair && button("Dismiss all", () => dismiss("Dismiss all", `All dead and parked messages of ${name} leave this list, also those that the search hides. They cannot be replayed afterwards.`, { all: true })),
        may_repair && button("Replay all", () => replay("Replay all", `The queue ${name} gets all its dead and parked messages again, also those that the search hides.`, { all: true })))),
    list);
}

const runningJobs = (page, { topic, name }) => listing(page, {
  source: api`/queues/${topic}/${name}/running`,
  noun: "jobs",
  every: 1000,
  columns: [
    ["Message", (row) => positionLink({ ...row, topic }), "mono"],
    ["Worker", (row) => row.client ?? muted("gone"), "wrap"],
    ["Attempt", (row) => number(row.delivery_count), "number"],
    ["Running for", (row) => duration(row.running_ms / 1000), "number"],
  ],
  none: () => empty("No running jobs", "No worker is handling a message now."),
});

function workers(queue) {
  return [
    card("Workers", queue.consumer_list.length
      ? table("Workers", [
        ["Worker", (row) => row.name, "wrap"],
        ["Client", (row) => row.client ?? UNKNOWN, "wrap.wide"],
        ["Holds", (row) => number(row.holds), "number"],
        ["Silent for", (row) => duration(row.silent_ms == null ? null : row.silent_ms / 1000), "number"],
      ], queue.consumer_list)
      : empty("No workers", "No consumer is connected to this queue.")),
    queue.config && card("Settings", facts(withUnits(queue.config))),
  ];
}

/** The buttons that act on a whole queue. */
function controls({ topic, name, paused, may_pause, may_repair }, reload) {
  const ask = (title, text, action, verb, said) => () => dialog(title, h("p", text), action, async (change) => {
    const done = await change(api`/queues/${topic}/${name}/${verb}`, {});
    reload();
    return said(done);
  });
  const pause = ask("Pause this queue", `No worker gets a message of ${name} until it is resumed. Running handlers finish, and new messages wait.`, "Pause the queue",
    "pause", () => "The queue is paused.");
  const resume = ask("Resume this queue", `The workers of ${name} get its messages again.`, "Resume the queue",
    "resume", () => "The queue is resumed.");
  const purge = ask("Purge this queue", `All waiting, retrying and delayed messages of ${name} are dropped, and its tasks among them are cancelled. Running and failed ones stay. This cannot be undone.`, "Purge the queue",
    "purge", (done) => `${count(done.count, "message")} dropped.`);
  return [
    paused && badge("Paused", "warn"),
    may_pause && (paused ? button("Resume", resume) : button("Pause", pause)),
    may_repair && button("Purge", purge),
  ];
}

/** people: the content of the tab for workers. */
function sections(page, queue, people) {
  const offered = [
    queue.may_read && ["dead", "Dead letters", () => deadLetters(page, queue)],
    ["running", "Running jobs", () => runningJobs(page, queue)],
    queue.may_read && ["tasks", "Tasks", () => taskList(page, queue.topic)],
    queue.may_read && ["waiting", "Delayed messages", () => waitingMessages(page, queue.topic)],
    ["workers", "Workers", () => people],
  ].filter(Boolean);
  const [, , content] = offered.find(([value]) => value === page.query.get("tab")) ?? offered[0];
  return [tabs(page, offered), content()];
}

export function queue(page, topic, name) {
  const [why, people, actions, rest] = [explanations(page, "subscription"), h("div.stack"), h("div.actions"), h("div.stack")];
  let wasPaused;
  const summary = live(page, api`/queues/${topic}/${name}`, (queue) => {
    if (queue.lag) why.of([`${topic}/${name}`]); // it stays, or the page would jump with each message
    patch(people, workers(queue));
    if (!rest.firstChild) fill(rest, sections(page, queue, people));
    if (queue.paused !== wasPaused) fill(actions, controls(queue, () => summary.reload()));
    wasPaused = queue.paused;
    return figures(["Workers", number(queue.consumers)], ["Unsettled", number(queue.lag)], ["In work", number(queue.held)],
      ["Waiting for a retry", number(queue.delayed - queue.postponed)], ["Postponed", number(queue.postponed)],
      ["Parked", number(queue.parked), queue.parked ? "warn" : ""],
      ["Dead letters", deadCount(queue), queue.dead_letters ? "bad" : ""]);
  }, 1000);
  return [
    heading(name, { under: [link(to`/queues`, "Queues"), " / ", topicLink(topic)], actions }),
    summary,
    why,
    plots(page, { topic, queue: name }),
    rest,
  ];
}
