// The SQL console.

import { api, json, parseExactly, request, withQuery } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { count, cut, number, textOf } from "../lib/format.js";
import { icon } from "../lib/icons.js";
import { button, card, command, download, empty, heading, live, muted, notice, table, to } from "../lib/parts.js";

const ROWS_MAX = 1000;
const CELL_MAX = 2000;
const TABLES_MAX = 12;
const ADDRESS_MAX = 2000; // a longer query would make an address that servers refuse

const firstRows = (topic) => `SELECT * FROM "${topic.replaceAll('"', '""')}" LIMIT 100`;
export const queryAddress = (topic) => withQuery(to`/sql`, { q: firstRows(topic) });

const isNumber = (value) => typeof value === "number" || JSON.isRawJSON?.(value);

function cell(value) {
  if (value === null) return muted("NULL");
  const text = textOf(value);
  return cut(typeof text === "string" ? text : JSON.stringify(text), CELL_MAX);
}

/** "price=DECIMAL(10,2), paid=DATE" as an object. */
function typesIn(text) {
  const pairs = text.split(/,(?![^(]*\))/).filter((pair) => pair.trim()).map((pair) => pair.split("="));
  return Object.fromEntries(pairs.map(([column, ...type]) => [column.trim(), type.join("=")]));
}

export function grid({ columns, rows }) {
  if (!rows.length) return empty("No rows", "The query has run, and its result is empty.");
  if (columns[1]?.name === "explain_value") return h("div.result", rows.map(([, plan]) => h("pre", String(plan))));
  return h("div.result", table("Result", columns.map(({ name, type }, index) => [
    [name, h("small", cut(type, 40))],
    (row) => cell(row[index]),
    rows.some((row) => isNumber(row[index])) ? "mono.number" : "mono",
  ]), rows.slice(0, ROWS_MAX)));
}

export function sql(page) {
  if (!page.me.sql) {
    return [heading("SQL"), h("div.card", empty("SQL is not installed", "The server needs ", command("pip install 'aegis-cluster[sql]'"), "."))];
  }
  const [output, status] = [h("div"), h("div.actions", { role: "status" })];
  let running;

  /** One query at a time: the next one, or leaving the view, ends it. */
  async function perform(text, work) {
    running?.abort();
    const own = (running = new AbortController());
    fill(status, muted(text), button("Stop", () => own.abort()));
    const problem = await work(AbortSignal.any([page.signal, own.signal])).catch((error) => error);
    if (running !== own) return;
    fill(status, own.signal.aborted ? muted("Stopped") : problem && notice(problem.message));
  }

  const save = (body, format) => perform("Exporting…", async (signal) => {
    download(`result.${format}`, await (await request(withQuery("/sql", { format }), { body, signal })).blob());
  });

  function run() {
    const query = editor.value;
    if (!query.trim()) return editor.focus();
    page.remember({ q: query.length <= ADDRESS_MAX ? query : null, types: types.value || null });
    const body = { query, types: typesIn(types.value) };
    fill(output);
    perform("Running…", async (signal) => {
      const begun = performance.now();
      const result = await json("/sql", { body, signal, parse: parseExactly });
      const isCut = result.truncated || result.rows.length > ROWS_MAX;
      const rows = isCut ? `The first ${number(Math.min(result.rows.length, ROWS_MAX))} rows; export to get more` : count(result.rows.length, "row");
      fill(output, (result.remarks ?? []).map((remark) => notice(remark, "warn")), card([rows, " ", muted(`in ${((performance.now() - begun) / 1000).toFixed(2)} s`)], grid(result), h("div.actions",
        button([icon("download"), "CSV"], () => save(body, "csv")), button([icon("download"), "Parquet"], () => save(body, "parquet")))));
    });
  }

  const editor = h("textarea", {
    rows: 7,
    spellcheck: "false",
    autocapitalize: "off",
    "aria-label": "Query",
    placeholder: "SELECT carrier, count(*) FROM flights GROUP BY 1",
    value: page.query.get("q"),
    onkeydown(event) {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) run();
    },
  });
  const types = h("input", {
    spellcheck: "false",
    "aria-label": "Column types",
    placeholder: "Column types, optional: price=DECIMAL(10,2), paid=DATE",
    value: page.query.get("types"),
    onkeydown: (event) => void (event.key === "Enter" && run()),
  });
  const begin = (name) => {
    editor.value = firstRows(name);
    run();
  };
  const tables = ({ topics }) => h("div.actions", topics.length > 0 && muted("Look into"), topics.map(({ table: name }) => button(name, () => begin(name), "tag")));
  return [
    heading("SQL", { about: "Topics, event stores, feeds and views are tables. SHOW TABLES lists them, and DESCRIBE shows the columns of one." }),
    h("section.card.editor", editor, types, h("footer",
      live(page, withQuery(api`/topics`, { kind: "table", sort: "messages", limit: TABLES_MAX }), tables),
      button(["Run", h("kbd", "Ctrl ↵")], run, "primary"))),
    status,
    output,
  ];
}
