// The forms that create, alter and delete a topic.

import { api } from "./api.js";
import { fill, h } from "./dom.js";
import { count, number } from "./format.js";
import { choice, dialog, field, notice, to } from "./parts.js";

function control({ label, unit, default: usual, choices }, value) {
  if (!choices.length) return h("input", { value, placeholder: usual, ...(unit === "count" && { type: "number", min: 1 }) });
  return choice(label, [...new Set([...choices, value ?? usual])].map((each) => [each, each]), value, () => {});
}

/** `element.changes()` has only what was edited, so that others' changes and exact values stay. */
function optionFields({ me: { topic_options: options } }, present = {}) {
  const controls = options.map((option) => control(option, present[option.name]));
  const before = controls.map((each) => each.value);
  controls.forEach((each) => (each.required = each.value !== ""));
  const element = h("div.fields", controls.map((each, index) => field(options[index].label, each)));
  element.changes = () => Object.fromEntries(options.flatMap(({ name, unit }, index) => {
    const value = controls[index].value.trim();
    return value === before[index] ? [] : [[name, unit === "count" ? Number(value) : value]];
  }));
  // The API takes a plain number as bytes, which would delete nearly everything.
  element.checked = () => {
    const changes = element.changes();
    for (const { name, label } of options.filter(({ unit }) => unit === "size")) {
      if (/^[^a-z]+$|\d$/i.test(changes[name] ?? "")) throw new Error(`${label} needs a unit, such as ${changes[name]}MB.`);
    }
    return changes;
  };
  return element;
}

export function createTopic(page) {
  const [input, options] = [h("input", { required: true, spellcheck: "false" }), optionFields(page)];
  dialog("Create a topic", [field("Name", input), options], "Create", async (change) => {
    const { name } = await change(api`/topics`, { name: input.value.trim(), ...options.checked() });
    page.go(to`/topics/${name}`);
    return `Created ${name}`;
  });
}

export function alterTopic(page, { name, partitions, replicas, options: present }) {
  const [options, warnings] = [optionFields(page, { ...present, partitions, replication_factor: replicas }), h("div.stack")];
  options.oninput = () => {
    const changed = options.changes();
    fill(warnings,
      "partitions" in changed && notice("Partitions cannot be removed again. Most keys move, so readers finish the present messages first. Kafka's clients may not.", "warn"),
      Object.keys(changed).some((option) => /^(?!local).*(retention|cleanup)/.test(option)) && notice("Messages that the new settings do not keep are deleted for good.", "warn"));
  };
  dialog(`Settings of ${name}`, [options, warnings], "Save", async (change) => {
    await change(api`/topics/${name}`, options.checked(), "PATCH");
    page.go(to`/topics/${name}?tab=settings`);
    return `Changed ${name}`;
  });
}

export function deleteTopic(page, topic) {
  const { name, groups, queues } = topic;
  const input = h("input", { required: true, autocomplete: "off", spellcheck: "false" });
  dialog(`Delete ${name}`, [
    h("p", `This deletes the topic and its messages${topic.messages == null ? "" : ` (up to ${number(topic.messages)})`}, also delayed ones. It cannot be undone.`),
    groups.length > 0 && notice(`It is read by ${count(groups.length, "group")}, such as ${groups[0].name}.`, "warn"),
    queues == null && notice("Its queues are deleted too. They cannot be listed now.", "warn"),
    queues?.length > 0 && notice(`This also deletes ${count(queues.length, "queue")} with all waiting and parked tasks: ${queues.join(", ")}.`, "warn"),
    field("Type its name to confirm", input),
  ], "Delete", async (change) => {
    if (input.value.trim() !== name) throw new Error(`That is not ${name}.`);
    await change(api`/topics/${name}`, undefined, "DELETE");
    page.go(to`/topics`);
    return `Deleted ${name}`;
  }).classList.add("danger");
}
