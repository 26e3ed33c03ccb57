// Moves of replicas and backups that are under way.

import { api } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration, number, size } from "../lib/format.js";
import { badge, card, command, empty, figures, heading, link, live, meter, muted, table, to } from "../lib/parts.js";
import { explainLink } from "./explain.js";

const HIDDEN = "(hidden)"; // a topic that the user may not see

function progress({ topic, partition, bytes, bytes_left, stuck }) {
  if (stuck) return [badge("Stalled", "bad"), " ", stuck, " ", topic !== HIDDEN && explainLink("partition", `${topic}/${partition}`)];
  return h("div.actions", meter("Copied", Math.max(bytes - bytes_left, 0), bytes), muted(`${size(bytes_left)} left`));
}

function draw({ moves, waiting, bytes_left, rebalancing, backups, unknown, last_backup_seconds: last }) {
  return [
    figures(["Moves", number(moves.length)], ["Waiting to move", number(waiting)], ["Left to copy", size(bytes_left)],
      ["Rebalancing", rebalancing ? "Yes" : "No"], ["Backups running", number(unknown ? null : backups.length)],
      ["Last backup", last == null ? "None" : `${duration(last)} ago`]),
    card("Moves", moves.length
      ? table("Moves", [
        ["Partition", (move) => move.topic === HIDDEN ? muted(HIDDEN) : link(to`/topics/${move.topic}?tab=partitions`, `${move.topic}/${move.partition}`)],
        ["From", (move) => move.from.join(", "), "wide"],
        ["To", (move) => move.to.join(", ")],
        ["Progress", progress, "wrap"],
      ], moves)
      : empty("No replica is moving", "Moves begin when a node is drained or the cluster is rebalanced.")),
    card("Backups", backups.length
      ? table("Backups", [["Backup", (row) => row.id, "mono.wrap"], ["Host", (row) => row.host, "wrap"]], backups)
      : unknown ? empty("Unknown", unknown) : empty("No backup is running", "Take one with ", command("aegis backup create PLACE"), ".")),
  ];
}

export const work = (page) => [heading("Moves and backups"), live(page, api`/work`, draw, 1000)];
