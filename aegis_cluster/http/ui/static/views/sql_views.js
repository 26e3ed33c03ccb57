// Materialized views: their queries, their rows, and how fresh these are.

import { api, json, parseExactly, withQuery } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration, number } from "../lib/format.js";
import { badge, block, button, card, command, empty, figures, heading, link, listing, live, muted, noneYet, notice, table, to, topicLink, when } from "../lib/parts.js";
import { explainAddress } from "./explain.js";
import { grid } from "./sql.js";

const ROWS_MAX = 100;
const FRESH_S = 10;

function state({ unknown, error, is_loaded, lag_seconds }) {
  if (unknown) return badge("Unknown");
  if (error) return badge("Failed", "bad");
  if (!is_loaded) return badge("Loading", "warn");
  return lag_seconds > FRESH_S ? badge("Behind", "warn") : badge("Fresh", "good");
}

export const sqlViews = (page) => [
  heading("Views", { about: "Queries in SQL whose results are kept up to date." }),
  listing(page, {
    source: api`/views`,
    noun: "views",
    every: 5000,
    columns: [
      ["View", (row) => link(to`/views/${row.name}`, row.name), "wrap"],
      ["State", state],
      ["Lag", (row) => duration(row.lag_seconds), "number"],
      ["Records behind", (row) => number(row.lag_records), "number.wide"],
      ["Why", (row) => row.error ?? row.unknown, "wrap.wide"],
    ],
    none: () => noneYet(page, "views", "Keep some with ", command("aegis view run"), "."),
  }),
];

const freshness = ({ status, application }) => card("Freshness", [
  figures(["Lag", duration(status.lag_seconds)], ["Records behind", number(status.lag_records)],
    ["Processor", link(explainAddress("processor", application), application)]),
  status.unknown && notice(status.unknown, "info"),
  status.error && notice(status.error),
  status.commits.length > 0 && table("Source commits", [
    ["Feed", (row) => topicLink(row.feed)],
    ["Last commit shown", (row) => row.lsn, "mono"],
    ["Committed", (row) => when(row.timestamp)],
  ], status.commits),
], state(status));

function rows(page, name) {
  if (!page.me.sql) return card("Rows", empty("SQL is not installed", "The server needs ", command("pip install 'aegis-cluster[sql]'"), "."));
  const from = `FROM "${name.replaceAll('"', '""')}"`;
  const query = `SELECT count(*) OVER (), * ${from} LIMIT ${ROWS_MAX}`;
  const load = (signal) => json("/sql", { body: { query }, signal, parse: parseExactly });
  const draw = ({ columns, rows: found }) => [
    grid({ columns: columns.slice(1), rows: found.map((row) => row.slice(1)) }),
    found.length > 0 && h("footer", muted(found[0][0] > found.length && `${number(found.length)} of `, count(found[0][0], "row"))),
  ];
  const content = live(page, load, draw);
  return card("Rows", content, h("div.actions", link(withQuery(to`/sql`, { q: `SELECT * ${from}` }), "Query"), button("Reload", content.reload)));
}

export function sqlView(page, name) {
  const draw = (view) => [freshness(view), card("Query", view.query ? block(view.query) : empty("Not known yet", "The view's next worker publishes it."))];
  return [heading(name, { under: link(to`/views`, "Views") }), live(page, api`/views/${name}`, draw, 2000), rows(page, name)];
}
