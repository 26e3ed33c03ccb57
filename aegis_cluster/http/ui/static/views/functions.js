// The counts and run times of each function, with links to its tasks.

import { api, json, withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { capitalized, number, took } from "../lib/format.js";
import { button, empty, link, live, muted, notice, table, to } from "../lib/parts.js";

/** Adds a further part of the count. The median stays that of the first part with run times. */
function add(rows, part) {
  for (const row of part) {
    const known = rows.get(row.function);
    if (!known) {
      rows.set(row.function, row);
      continue;
    }
    for (const state of Object.keys(row.counts)) known.counts[state] += row.counts[state];
    known.median_seconds ??= row.median_seconds;
    if (row.max_seconds != null) known.max_seconds = Math.max(known.max_seconds ?? 0, row.max_seconds);
  }
}

export function functions(page, topic) {
  let rows = new Map();
  let next = null;
  const tasksLink = (row, text, state) =>
    row.function == null ? text : link(withQuery(to`/tasks/${topic}`, { function: row.function, state }), text);

  function draw({ functions: part, incomplete, rest }) {
    add(rows, part);
    next = rest;
    if (rest) setTimeout(list.reload);
    if (!rows.size) return empty("No tasks", "Functions appear here once they have tasks.");
    const all = [...rows.values()].sort((a, b) => (a.function ?? "").localeCompare(b.function ?? ""));
    const counted = (state) => (row) => {
      const text = `${incomplete.includes(state) ? "≥ " : ""}${number(row.counts[state])}`;
      return row.counts[state] ? tasksLink(row, text, state) : muted(text);
    };
    return [
      rest && notice("Still counting…", "info"),
      table("Functions", [
        ["Function", (row) => tasksLink(row, row.function ?? muted("none")), "wrap"],
        ...Object.keys(all[0].counts).map((state) =>
          [capitalized(state), counted(state), ["waiting", "failed"].includes(state) ? "number" : "number.wide"]),
        ["Median run time", (row) => took(row.median_seconds), "number.wide"],
        ["Longest", (row) => took(row.max_seconds), "number.wide"],
      ], all),
    ];
  }

  function refresh() {
    [rows, next] = [new Map(), null];
    list.reload();
  }

  const list = live(page, (signal) => json(withQuery(api`/tasks/${topic}/functions`, next ?? {}), { signal }), draw);
  return h("section.card", h("header", h("div.actions", button("Refresh", refresh))), list);
}
