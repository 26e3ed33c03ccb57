// The feeds of captured databases, and their connectors.

import { api } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { UNKNOWN, duration, number } from "../lib/format.js";
import { badge, card, command, figures, heading, live, meter, muted, noneYet, notice, table, topicLink } from "../lib/parts.js";

const ROLES = { running: ["Running", "good"], starting: ["Starting", "warn"], silent: ["Silent", "bad"], stopped: ["Stopped", "warn"] };
const text = (value) => (typeof value === "string" ? value : JSON.stringify(value));

function feed({ feed: name, partitions, records, status, skipped, unknown }) {
  const state = !status ? [unknown ? "Unknown" : "No connector seen"] : status.error ? ["Failed", "bad"] : (ROLES[status.role] ?? [status.role]);
  const snapshot = status?.snapshot;
  return card(topicLink(name), [
    figures(["Offsets", number(records)], ["Partitions", number(partitions)], ["Behind the database", duration(status?.lag_seconds)],
      ["Last report", status?.silent_s == null ? UNKNOWN : `${duration(status.silent_s)} ago`]),
    unknown && notice(`Here, ${unknown}.`, "info"),
    status?.error && notice(status.error),
    ["stopped", "silent"].includes(status?.role) && notice("No connector writes this feed. Changes wait in the database until one is started.", "warn"),
    status?.warning && notice(status.warning, "warn"),
    snapshot && h("footer", muted(`Snapshot of ${snapshot.table}: ${number(snapshot.rows)} of about ${number(snapshot.estimate)} rows`),
      meter("Snapshot", snapshot.rows, snapshot.estimate)),
    skipped?.length > 0 && table("Skipped changes", [
      ["Skipped change", (row) => text(row.id), "mono"],
      ["Key", (row) => text(row.key), "mono.wrap"],
      ["Reason", (row) => row.reason, "wrap"],
      ["By", (row) => row.by, "wrap.wide"],
    ], skipped),
  ], h("div.actions", muted(status?.holder), badge(...state)));
}

export function feeds(page) {
  const none = () => h("div.card", noneYet(page, "feeds", "Capture the changes of a database with ", command("aegis cdc"), "."));
  return [heading("Feeds"), live(page, api`/feeds`, ({ feeds }) => (feeds.length ? feeds.map(feed) : none()), 2000)];
}
