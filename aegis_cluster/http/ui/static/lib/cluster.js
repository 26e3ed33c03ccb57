// Asks for the state of the cluster, for the frame and the overview together.

import { api, json, poll } from "./api.js";
import { count } from "./format.js";

const EVERY_MS = 400;
const PATIENCE_MS = 8000;
const watchers = new Set();
let last;

/** A user who may not see the nodes still learns whether the server answers. */
export function startWatching(me, signal) {
  const tell = (state) => {
    last = state;
    for (const watcher of watchers) watcher(state);
  };
  poll({
    signal,
    every: me.sees_nodes ? EVERY_MS : 2000,
    patience: PATIENCE_MS,
    load: (signal) => json(me.sees_nodes ? api`/cluster` : api`/me`, { signal }),
    show: (answer) => tell({ cluster: me.sees_nodes ? answer : null }),
    fail: (problem) => tell({ cluster: last?.cluster, problem }),
  });
}

/** Calls `watcher({cluster, problem})` at each answer. */
export function watch(watcher, signal) {
  watchers.add(watcher);
  signal?.addEventListener("abort", () => watchers.delete(watcher));
  if (last) watcher(last);
}

/** [text, tone] for the partitions of a topic. */
export function health({ leaderless, under_replicated }) {
  if (leaderless) return [`${leaderless} without a leader`, "bad"];
  if (under_replicated) return [`${under_replicated} under-replicated`, "warn"];
  return leaderless == null ? ["Unknown"] : ["Healthy", "good"];
}

/** [text, tone] for the verdict of `aegis cluster status`, which the overview has in full. */
export function clusterHealth({ attention, nodes }) {
  if (attention == null) return ["Checking"];
  if (!attention.length) return ["All is well", "good"];
  const down = nodes.filter((node) => !node.alive).length;
  return [down ? `${count(down, "node")} down` : "Needs attention", "bad"];
}
