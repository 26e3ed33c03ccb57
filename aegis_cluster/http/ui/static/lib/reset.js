// The form that resets the offsets of a group: first a preview, and then exactly that.

import { api, json, withQuery } from "./api.js";
import { fill, h } from "./dom.js";
import { count, number } from "./format.js";
import { choice, dialog, field, notice, table } from "./parts.js";
import { zoned } from "./search.js";

const TARGETS = [["earliest", "Earliest"], ["latest", "Latest"], ["time", "A time"], ["offset", "An offset"]];

function effect({ lag, target_lag }) {
  if (lag == null) return "first offset";
  if (lag === target_lag) return "none";
  return lag < target_lag ? `reads ${number(target_lag - lag)} again` : `skips ${number(lag - target_lag)}`;
}

function draw({ moves, members, remarks }) {
  return [
    table("Preview", [
      ["Partition", (row) => `${row.topic}/${row.partition}`, "wrap"],
      ["Offset", (row) => number(row.offset), "number"],
      ["New offset", (row) => number(row.target), "number"],
      ["New lag", (row) => number(row.target_lag), "number.wide"],
      ["Effect", effect],
    ], moves),
    remarks.map((remark) => notice(remark, "warn")),
    members > 0 && notice(`The group has ${count(members, "member")}. Stop its consumers before you reset it.`, "warn"),
  ];
}

export function resetGroup({ name, positions }) {
  const url = api`/groups/${name}/reset`;
  const target = choice("Reset to", TARGETS, "earliest", () => {});
  const given = {
    time: h("input", { required: true, pattern: ".*\\D.*", placeholder: "1h, or 2026-01-31 12:00" }),
    offset: h("input", { required: true, pattern: "\\d+", inputmode: "numeric" }),
  };
  const topic = h("input", { placeholder: "all that it reads", list: "group-topics" });
  const partition = h("input", { type: "number", min: 0, placeholder: "all" });
  const preview = h("div.stack");
  const query = () => withQuery(url, { to: zoned(given[target.value]?.value ?? target.value), topic: topic.value.trim(), partition: partition.value });
  let moves;

  function show(plan) {
    for (const [kind, input] of Object.entries(given)) input.disabled = input.parentNode.hidden = kind !== target.value;
    moves = plan && !plan.members ? plan.moves : null;
    fill(preview, plan && draw(plan));
    fill(confirm, moves ? "Reset" : "Preview");
    confirm.classList.toggle("danger", Boolean(moves));
  }

  async function submit(change) {
    if (moves) {
      await change(url, { moves }).finally(() => show(null));
      return `Reset the offsets of ${name}`;
    }
    const asked = query();
    const plan = await json(asked);
    if (asked === query()) show(plan);
    return false;
  }

  const confirm = dialog(`Reset the offsets of ${name}`, [
    h("div.fields", { oninput: () => show(null) },
      field("Reset to", target), field("Time", given.time), field("Offset", given.offset), field("Topic", topic), field("Partition", partition)),
    h("datalist", { id: "group-topics" }, [...new Set(positions.map((row) => row.topic))].map((value) => h("option", { value }))),
    preview,
  ], "Preview", submit);
  // The second click of a double click must not confirm a preview that nobody has read.
  confirm.onclick = (event) => event.detail < 2;
  show(null);
}
