// The pieces that all views are made of.

import { PREFIX, changesOfForm, json, poll, withQuery } from "./api.js";
import { fill, h, patch, visible } from "./dom.js";
import { UNKNOWN, cut, number, time } from "./format.js";
import { icon } from "./icons.js";

const PAGE_SIZE = 50;
const COLOURED_MAX = 100_000;
const TOKEN = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|-?\d[\d.eE+-]*|true|false|null/g;

/** A browser would resolve the names "." and "..", so they get an @, which is otherwise encoded. */
const segment = (name) => encodeURIComponent(name).replace(/^\.\.?$/, "@$&");
export const nameIn = (part) => decodeURIComponent(part.replace(/^@(?=\.\.?$)/, ""));
/** to`/topics/${name}` is the address of a view. */
export const to = (parts, ...names) => `${PREFIX}/ui${String.raw({ raw: parts }, ...names.map(segment))}`;
export const link = (href, ...text) => h("a.name", { href }, text);
export const topicLink = (name) => link(to`/topics/${name}`, name);
export const muted = (...text) => h("span.muted", text);
export const button = (text, onclick, kind = "") => h(`button.${kind}`, { type: "button", onclick }, text);
export const when = (iso) => (iso == null ? UNKNOWN : h("time", { title: iso }, time(iso)));

/** tone: good, warn, bad, or none. */
export const badge = (text, tone = "") => h(`span.badge.${tone}`, text);
export const notice = (text, tone = "bad") => h(`p.notice.${tone}`, { role: tone === "bad" ? "alert" : "status" }, text);
export const empty = (title, ...hint) => h("div.empty", h("strong", title), h("p", hint));
/** An empty list, which ACLs may have emptied. */
export const noneYet = ({ me }, noun, ...hint) => empty(me.has_acls ? `No ${noun} that you may see` : `No ${noun} yet`, ...hint);
/** A lag that lacks a part is a lower bound. */
export const lagOf = ({ lag, unknown }) => h("span", { title: unknown }, lag != null && unknown && "≥ ", number(lag));
/** What has failed is parked in its queue, or is a dead letter. */
export const failedCount = ({ parked, dead_letters, unknown }) =>
  h("span", { title: unknown }, dead_letters == null && "≥ ", number(parked + (dead_letters ?? 0)));
export const command = (text) => h("code", text);
export const field = (label, control) => h("label.field", h("span", label), control);

export function heading(title, { under, about, actions } = {}) {
  document.title = visible(`${title} · Aegis Cluster`);
  return h("header.heading",
    h("div", under && h("p.under", under), h("h1", { tabindex: -1 }, title), about && h("p.muted", about)),
    actions && h("div.actions", actions));
}

export const card = (title, content, aside) => h("section.card", h("header", h("h2", title), aside), content);

/** Each figure is [label, value, tone]. */
export const figures = (...all) =>
  h("dl.figures", all.filter(Boolean).map(([label, value, tone = ""]) => h("div", h("dt", label), h(`dd.${tone}`, value))));

/** Names and values, one pair a line: an object, or a list of pairs. */
export function facts(all) {
  const shown = (value) => (value instanceof Node || typeof value === "string" ? value : JSON.stringify(value));
  return h("dl.facts", (Array.isArray(all) ? all : Object.entries(all)).map(([name, value]) =>
    h("div", h("dt", name), h("dd", value == null ? muted("none") : shown(value)))));
}

export function meter(label, value, max) {
  const element = h("progress", { "aria-label": label, max: max || 1 });
  element.value = value ?? 0;
  return element;
}

/** Each column is [title, cell(row), classes]: "number" aligns it, "wide" hides it on a phone. */
export function table(label, columns, rows, draw = (row) => cells(columns, row)) {
  return h("div.scroll", { tabindex: 0, role: "group", "aria-label": label },
    h("table",
      h("thead", h("tr", columns.map(([title, , classes = ""]) => h(`th.${classes}`, { scope: "col" }, title)))),
      h("tbody", rows.map(draw))));
}

export const cells = (columns, row) =>
  h("tr", columns.map(([, cell, classes = ""]) => h(`td.${classes}`, [cell(row)])));

export const unseen = (text) => h("span.unseen", text);

/** Each tab is [value, title]; the first has no parameter in the address. */
export function tabs(page, all, parameter = "tab") {
  const current = page.query.get(parameter) ?? all[0][0];
  return h("nav.tabs", { "aria-label": "Sections" }, all.map(([value, title], index) =>
    h("a", {
      href: withQuery(location.pathname, { [parameter]: index ? value : null }),
      "aria-current": String(value) === String(current) && "page",
    }, title)));
}

/** Colours JSON without parsing it, so that every number stays as it is written. */
export function coloured(text) {
  if (text.length > COLOURED_MAX) return text;
  const pieces = [];
  let end = 0;
  for (const match of text.matchAll(TOKEN)) {
    const kind = match[2] ? "json-name" : match[1] ? "json-text" : "json-number";
    const token = match[1] ?? match[0];
    pieces.push(text.slice(end, match.index), h(`span.${kind}`, token));
    end = match.index + token.length;
  }
  return [pieces, text.slice(end)];
}

export const block = (content) => h("pre", { tabindex: 0 }, content);
export const labelled = (label, text) => text && h("div", h("p.label", label), block(text));
export const oneLine = (text) => text && h("span.mono", cut(text.replace(/\s+/g, " "), 200));

/** An element that shows `draw(data)`, and again `every` some milliseconds. `source` is an address,
 * or a function of a signal. `element.reload()` begins anew. It stands still while a row is open. */
export function live(page, source, draw, every) {
  const [problem, content] = [h("div"), h("div.stack", h("p.loading", "Loading…"))];
  const element = h("div.stack", problem, content);
  const load = typeof source === "string" ? (signal) => json(source, { signal }) : source;
  let running;
  element.reload = () => {
    running?.abort();
    running = new AbortController();
    let hasData = false;
    poll({
      signal: AbortSignal.any([page.signal, running.signal]),
      every,
      load,
      show(data) {
        if (hasData && !element.isConnected) return running.abort();
        const hasOpenRow = content.querySelector(".details") != null;
        // What is loaded once may have a state of its own.
        if (!hasData || !hasOpenRow) (every && !hasOpenRow ? patch : fill)(content, draw(data));
        fill(problem);
        content.classList.remove("stale");
        hasData = true;
      },
      fail(error) {
        if (!hasData || !error.passes) fill(content);
        content.classList.add("stale");
        // The frame says so if the whole server is away.
        patch(problem, !(error.status === 0 && hasData && document.body.matches(".lost")) && notice(error.message));
      },
    });
  };
  element.reload();
  return element;
}

/** A field whose text is kept in the address, as `q`. */
export function filter(page, label, changed) {
  let timer;
  const oninput = ({ target }) => {
    clearTimeout(timer);
    timer = setTimeout(() => {
      if (page.signal.aborted) return;
      page.remember({ q: target.value, skip: null });
      changed();
    }, 150);
  };
  return h("label.filter", icon("search"),
    h("input", { type: "search", placeholder: label, "aria-label": label, value: page.query.get("q"), oninput }));
}

export function choice(label, options, current, changed) {
  return h("select", { "aria-label": label, onchange: ({ target }) => changed(target.value) },
    options.map(([value, text]) => h("option", { value, selected: value === current }, text)));
}

/** A filtered list in pages. `source` is an address, or `source(parameters, signal)`; its answer has
 * `total`, and the rows under the name `noun`. */
export function listing(page, { source, noun, columns, none, sorts, every = 2000 }) {
  const skip = () => Math.max(Number.parseInt(page.query.get("skip"), 10) || 0, 0);
  const change = (parameters) => {
    page.remember(parameters);
    list.reload();
  };
  const load = (signal) => {
    const parameters = { q: page.query.get("q"), sort: page.query.get("sort"), skip: skip(), limit: PAGE_SIZE };
    return typeof source === "string" ? json(withQuery(source, parameters), { signal }) : source(parameters, signal);
  };
  const turn = (text, start, isPossible) =>
    h("button", { type: "button", disabled: !isPossible, onclick: () => change({ skip: Math.max(start, 0) || null }) }, text);
  const draw = ({ total, unknown, [noun]: rows }) => {
    if (!total && unknown) return notice(unknown, "warn");
    if (!total) return page.query.get("q") ? empty(`No ${noun} match`, "Try a shorter part of the name.") : none();
    const end = skip() + rows.length;
    return [
      unknown && notice(unknown, "warn"),
      table(noun, columns, rows),
      h("footer",
        muted(total > rows.length && `${rows.length ? `${number(skip() + 1)}–${number(end)}` : "None"} of `,
          `${number(total)} ${total === 1 ? noun.slice(0, -1) : noun}`),
        total > rows.length && h("div.actions",
          turn("Previous", Math.min(skip(), total) - PAGE_SIZE, skip() > 0), turn("Next", end, end < total))),
    ];
  };
  const list = live(page, load, draw, every);
  return h("section.card",
    h("header", filter(page, `Filter ${noun}`, list.reload),
      sorts && choice("Order", sorts, page.query.get("sort"), (sort) => change({ sort, skip: null }))),
    list);
}

/** A modal form. `submit(change)` makes its requests with `change`; see `changesOfForm`. It may
 * throw, which keeps the form open; what it returns is shown as a toast, and false keeps it open
 * too. Returns its button. */
export function dialog(title, content, action, submit) {
  const problem = h("div");
  const confirm = h("button.primary", action);
  const change = changesOfForm();
  const onsubmit = async (event) => {
    event.preventDefault();
    confirm.disabled = true;
    fill(problem);
    try {
      const said = await submit(change);
      if (said !== false) {
        toast(said);
        element.close();
        dispatchEvent(new Event("changed"));
      }
    } catch (error) {
      const mayHaveActed = error.status === 0 || error.status === 504;
      fill(problem, notice([error.message, mayHaveActed && " It may have been done. Send it again unchanged: it is not done twice."]));
    }
    confirm.disabled = false;
  };
  const element = modal(title, h("form.stack", { onsubmit }, h("h2", title), content, problem,
    h("div.actions.end", button("Close", () => element.close()), confirm)));
  return confirm;
}

/** Calls `listener` whenever a form has changed something, while this page is shown. */
export const afterChange = (page, listener) => addEventListener("changed", listener, { signal: page.signal });

export function modal(label, content) {
  const element = h("dialog", { "aria-label": label, onclose: () => element.remove() }, content);
  document.body.append(element);
  element.showModal();
  return element;
}

export function toast(content) {
  const element = h("p.toast", content);
  document.querySelector(".toasts").append(element);
  setTimeout(() => element.remove(), 10_000);
}

export function download(name, blob) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
