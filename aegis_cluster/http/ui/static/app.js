// The frame around all views, and the view for each address.

import { api, json, poll, signIn, signOut, takeSecret } from "./lib/api.js";
import { clusterHealth, startWatching, watch } from "./lib/cluster.js";
import { fill, h, patch } from "./lib/dom.js";
import { icon } from "./lib/icons.js";
import { jump } from "./lib/jump.js";
import { badge, button, empty, heading, link, nameIn, notice, to, toast } from "./lib/parts.js";
import { consumers } from "./views/consumers.js";
import { explain } from "./views/explain.js";
import { feeds } from "./views/feeds.js";
import { group, groups } from "./views/groups.js";
import { later, waiting } from "./views/later.js";
import { message } from "./views/message.js";
import { overview } from "./views/overview.js";
import { queue, queues } from "./views/queues.js";
import { schedules } from "./views/schedules.js";
import { subject, subjects } from "./views/schemas.js";
import { signInPage } from "./views/sign_in.js";
import { sql } from "./views/sql.js";
import { sqlView, sqlViews } from "./views/sql_views.js";
import { store, stores, stream } from "./views/streams.js";
import { tasks, tasksOf } from "./views/tasks.js";
import { partition, topic } from "./views/topic.js";
import { topics } from "./views/topics.js";
import { work } from "./views/work.js";

// The first part of an address, its title, and the views for 0, 1, 2 and 3 names after it.
const SECTIONS = [
  ["", "Overview", [overview]],
  ["topics", "Topics", [topics, topic, partition, message]],
  ["consumers", "Consumers", [consumers]],
  ["groups", "Groups", [groups, group]],
  ["queues", "Queues", [queues, null, queue]],
  ["tasks", "Tasks", [tasks, tasksOf]],
  ["schedules", "Schedules", [schedules]],
  ["later", "Delayed messages", [later, waiting]],
  ["streams", "Event streams", [stores, store, stream]],
  ["feeds", "Feeds", [feeds]],
  ["views", "Views", [sqlViews, sqlView]],
  ["schemas", "Schemas", [subjects, subject]],
  ["sql", "SQL", [sql]],
  ["work", "Moves and backups", [work]],
  ["explain", "Explain", [explain]],
];
const THEME = "aegis.theme";

const main = h("main", { id: "main", tabindex: -1 });
const navigation = h("nav", { id: "views", "aria-label": "Views" });
const [state, banner, account] = [h("a.state", { href: to`/` }), h("div.banner"), h("span.muted")];
const [session, frame] = [h("span"), new AbortController()];
let me;
let shown;

const offered = () => SECTIONS.filter(([name]) => name !== "work" || me.sees_nodes);

function lost() {
  return [heading("Not found"), h("div.card", empty("There is no such view", link(to`/`, "Go to the overview")))];
}

function namesInAddress() {
  try {
    const root = location.pathname.startsWith(to``) ? to`` : "/ui"; // a node also answers without the prefix
    return location.pathname.slice(root.length).replace(/^\/|\/$/g, "").split("/").map(nameIn);
  } catch {
    return [null];
  }
}

function show() {
  shown?.abort();
  shown = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  const [first, ...names] = namesInAddress();
  const view = SECTIONS.find(([name]) => name === first)?.[2][names.length] ?? lost;
  const query = new URLSearchParams(location.search);
  const remember = (parameters) => {
    for (const [name, value] of Object.entries(parameters)) value ? query.set(name, value) : query.delete(name);
    history.replaceState(null, "", location.pathname + (query.size ? `?${query}` : ""));
  };
  fill(main, view({ me, query, remember, go, signal: shown.signal }, ...names));
  patch(navigation, offered().map(([name, title]) =>
    h("a", { href: to`/${name}`, "aria-current": name === first && "page" }, icon(name || "overview"), title)));
  showMenu(false);
}

function go(address) {
  const [before, focused] = [location.pathname, document.activeElement.id];
  if (address !== location.pathname + location.search) history.pushState(null, "", address);
  show();
  if (location.pathname !== before) scrollTo(0, 0);
  const same = location.pathname === before && (document.getElementById(focused) ?? main.querySelector("[aria-current]"));
  (same || main.querySelector("h1")).focus({ preventScroll: true });
}

function followLink(event) {
  const anchor = event.target.closest(`a[href^='${to`/`}']`);
  if (!anchor || !me || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(anchor.getAttribute("href"));
}

const openJump = () => me && jump(offered().map(([name, title]) => [to`/${name}`, title]));

function shortcut(event) {
  if (document.querySelector("dialog")) return;
  if (event.key === "k" && (event.ctrlKey || event.metaKey)) openJump();
  else if (event.key === "/" && !event.target.matches("input, textarea, select")) main.querySelector("input, textarea")?.focus();
  else return;
  event.preventDefault();
}

function switchTheme() {
  const root = document.documentElement;
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem(THEME, (root.dataset.theme = isDark ? "light" : "dark"));
}

function showMenu(isOpen) {
  menu.ariaExpanded = String(isOpen);
  document.body.classList.toggle("menu-open", isOpen);
}

/** Takes all data off the screen, and ends all requests. */
function showSignIn(problem) {
  me = null;
  frame.abort();
  shown?.abort();
  fill(document.body, signInPage(problem));
}

function showAccount() {
  const leave = () => signOut().then(() => location.reload(), (error) => toast(error.message));
  fill(account, [me.user, me.embedded && "embedded", `v${me.version}`].filter(Boolean).join(" · "));
  if (me.user || me.is_local) fill(session, button("Sign out", leave, "plain"));
  else if (me.has_logins) fill(session, button("Sign in", () => showSignIn(), "plain"));
}

function showState({ cluster, problem }) {
  if (problem?.status === 401) return showSignIn(problem);
  const isLost = problem?.status === 0;
  document.body.classList.toggle("lost", isLost);
  const said = isLost ? "The connection to the server is lost, so what you see may be out of date. Trying again…" : problem?.message;
  patch(banner, said && notice(said));
  patch(state, badge(...(problem ? [isLost ? "Not connected" : "Unknown", "bad"] : cluster ? clusterHealth(cluster) : ["Connected", "good"])));
}

const iconButton = (name, label, onclick) => h(`button.plain.${name}`, { type: "button", "aria-label": label, title: label, onclick }, icon(name));
const menu = iconButton("menu", "Menu", () => showMenu(menu.ariaExpanded !== "true"));

/** Returns whether the address had a secret. A wrong one leads to the page for signing in. */
async function useLink() {
  const secret = takeSecret();
  if (secret) await signIn("", secret).catch(() => {});
  return Boolean(secret);
}

document.documentElement.dataset.theme = localStorage.getItem(THEME) ?? "";
fill(document.body,
  h("header.side",
    button("Skip to the content", () => main.focus(), "skip"),
    h("div.brand", h("a", { href: to`/` }, h("img", { src: to`/icon.svg`, alt: "", width: 24, height: 24 }), "Aegis Cluster"), state, menu),
    button([icon("search"), "Go to…", h("kbd", "Ctrl K")], openJump, "go"),
    navigation,
    h("div.account", account, session, iconButton("theme", "Switch between dark and light", switchTheme))),
  h("div.page", banner, main),
  h("div.toasts", { role: "status" }));
fill(state, badge("Connecting"));
addEventListener("click", followLink);
addEventListener("keydown", shortcut);
addEventListener("popstate", async () => ((await useLink()) ? location.reload() : me && show()));

await useLink();
poll({
  signal: frame.signal,
  load: (signal) => json(api`/me`, { signal }),
  fail: (problem) => showState({ problem }),
  show(answer) {
    me = answer;
    showAccount();
    watch(showState);
    startWatching(me, frame.signal);
    show();
  },
});
