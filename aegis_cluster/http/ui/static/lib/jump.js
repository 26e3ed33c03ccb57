// The dialog that goes to a view, topic, group or queue by a part of its name.

import { api, json, withQuery } from "./api.js";
import { fill, h } from "./dom.js";
import { modal, muted, to } from "./parts.js";

const KINDS = {
  topics: ({ name }) => [to`/topics/${name}`, name, "topic"],
  groups: ({ name }) => [to`/groups/${name}`, name, "group"],
  queues: ({ topic, name }) => [to`/queues/${topic}/${name}`, name, `queue of ${topic}`],
};

/** Each view is [address, title]. */
export function jump(views) {
  const list = h("div.jumps");
  let searched;

  async function search() {
    const q = input.value;
    const named = async ([kind, entry]) => (await json(withQuery(api`/${kind}`, { q, limit: 5 })))[kind].map(entry);
    const answers = q ? await Promise.allSettled(Object.entries(KINDS).map(named)) : [];
    if (q !== input.value) return;
    const entries = views.filter(([, title]) => title.toLowerCase().includes(q.toLowerCase()))
      .concat(answers.flatMap((answer) => answer.value ?? []));
    const remark = answers.find((answer) => answer.reason)?.reason.message ?? (!entries.length && "Nothing has this name.");
    fill(list, entries.map(([href, name, kind]) => h("a", { href }, h("span", name), muted(kind))), remark && h("p.muted", remark));
  }

  async function onkeydown(event) {
    const stops = [input, ...list.querySelectorAll("a")];
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) {
      event.preventDefault();
      stops.at((stops.indexOf(event.target) + step) % stops.length).focus();
    } else if (event.key === "Enter" && event.target === input) {
      await searched;
      list.querySelector("a")?.click();
    }
  }

  const label = "Go to a topic, group, queue or view";
  const input = h("input", { "aria-label": label, placeholder: label, oninput: () => (searched = search()) });
  modal("Go to", h("div.stack", { onkeydown }, input, list)).className = "jump";
  search();
}
