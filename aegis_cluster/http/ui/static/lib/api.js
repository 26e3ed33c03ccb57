// Requests to the server: single ones, repeated ones, and answers that go on.

/** The path under which a proxy serves the node; "" without one. */
export const PREFIX = new URL("../..", import.meta.url).pathname.slice(0, -1);
const API = "/ui/api";
const PROOF = `aegis.session${PREFIX}`; // it counts only together with the session's cookie
const RETRY_MS = 1000;
const FORBIDDEN_MS = 30_000; // refusals go to the audit topic
const PATIENCE_MS = 35_000; // the server ends a request after 30 s

export class Problem extends Error {
  constructor(status, message, needsLink = false) {
    super(message);
    this.needsLink = needsLink;
    this.status = status; // 0: no answer
  }

  /** Whether the same request may succeed in a moment. */
  get passes() {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

/** `aegis ui` puts its secret into the fragment, which browsers never send. */
export function takeSecret() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("secret");
  if (secret) history.replaceState(null, "", location.pathname + location.search);
  return secret;
}

/** path`/topics/${name}` encodes the names. What a proxy or the browser would resolve is encoded
 * twice, which the header `Aegis-Dashboard` tells the server. */
export function path(parts, ...names) {
  const shielded = (name) => String(name).replace(/[%/]/g, encodeURIComponent).replace(/^\.(?=\.?$)/, "%2E");
  return String.raw({ raw: parts }, ...names.map(shielded).map(encodeURIComponent));
}

export const api = (parts, ...names) => API + path(parts, ...names);

/** Adds the parameters that have a value; a list repeats its name. */
export function withQuery(url, parameters) {
  const pairs = Object.entries(parameters)
    .flatMap(([name, values]) => [values].flat().map((value) => [name, value]))
    .filter(([, value]) => value != null && value !== "");
  return pairs.length ? `${url}${url.includes("?") ? "&" : "?"}${new URLSearchParams(pairs)}` : url;
}

/** Parses users' data. A number that JavaScript would round or respell stays as it was written. */
export function parseExactly(text) {
  return JSON.parse(text, (_, value, context) =>
    typeof value === "number" && context && context.source !== String(value) ? JSON.rawJSON(context.source) : value,
  );
}

const noAnswer = () => new Problem(0, "The server does not answer.");

/** With a body, the method is POST by default. Throws `Problem`. */
export async function request(url, { signal, body, method = body === undefined ? "GET" : "POST", headers = {} } = {}) {
  const proof = localStorage.getItem(PROOF);
  const options = { signal, method, headers: { ...headers, "Aegis-Dashboard": "1", ...(proof && { "Aegis-Session": proof }) } };
  if (body !== undefined) {
    options.body = JSON.stringify(body);
    options.headers["Content-Type"] = "application/json";
  }
  // A relative address would inherit a login in the page's own, which `fetch` refuses.
  const answer = await fetch(location.origin + PREFIX + url, options).catch(() => Promise.reject(noAnswer()));
  if (answer.ok) return answer;
  const said = await answer.json().catch(() => ({}));
  if (!said.message && answer.status >= 502) throw noAnswer(); // a proxy speaks for a node that is away
  const needsLink = answer.headers.get("WWW-Authenticate")?.includes("aegis ui");
  throw new Problem(answer.status, said.message ?? `The server has answered with the status ${answer.status}.`, needsLink);
}

export async function json(url, { parse = JSON.parse, ...options } = {}) {
  const answer = await request(url, options);
  return parse(await answer.text().catch(() => Promise.reject(noAnswer())));
}

export async function signIn(name, password) {
  const { proof } = await json("/ui/session", { body: { name, password } });
  localStorage.setItem(PROOF, proof);
}

export async function signOut() {
  await json("/ui/session", { method: "DELETE" });
  localStorage.setItem(PROOF, "ended"); // so a Basic login that the browser has kept does not count
}

/** Returns `change(url, body, method)` for one form. A request that is made again has the same key,
 * so the server acts on it once. `body` may be a function of that key. */
export function changesOfForm() {
  const keys = new Map();
  return (url, body, method = "POST") => {
    const bodyWith = typeof body === "function" ? body : () => body;
    const content = JSON.stringify([url, bodyWith("")]);
    if (!keys.has(content)) keys.set(content, crypto.getRandomValues(new Uint32Array(4)).join("-"));
    const key = keys.get(content);
    return json(url, { method, body: bodyWith(key), headers: { "Idempotency-Key": key } });
  };
}

function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** A tab that nobody looks at asks nothing. */
async function untilSeen() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/** Calls `load(signal)` until `signal` aborts, and then `show(data)` or `fail(problem)` each time.
 * Without `every`, only passing problems are tried again. */
export async function poll({ signal, every, patience = PATIENCE_MS, load, show, fail }) {
  while (!signal.aborted) {
    try {
      const data = await load(AbortSignal.any([signal, AbortSignal.timeout(patience)]));
      if (!signal.aborted) show(data);
      if (!every) return;
    } catch (error) {
      if (!signal.aborted) fail(error);
      if (!every && !error.passes) return;
      if (error.status === 403) await sleep(FORBIDDEN_MS);
    }
    await sleep(every ?? RETRY_MS);
    await untilSeen();
  }
}

/** Yields the whole lines of each piece of an answer. */
export async function* lines(url, signal) {
  const reader = (await request(url, { signal })).body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read().catch(() => Promise.reject(noAnswer()));
    if (done) return;
    const whole = (rest + value).split("\n");
    rest = whole.pop();
    yield whole;
  }
}

/** Follows Server-Sent Events, and goes on after `cursor.id` whenever the connection ends.
 * An `EventSource` could neither send the session's proof in a header, nor tell why it was refused. */
export async function follow(url, { signal, cursor, receive, report }) {
  while (!signal.aborted) {
    await untilSeen();
    try {
      let event = {};
      for await (const piece of lines(withQuery(url, { last_event_id: cursor.id }), signal)) {
        const texts = [];
        let problem = null;
        for (const line of piece) {
          const colon = line.indexOf(": ");
          if (colon > 0) event[line.slice(0, colon)] = line.slice(colon + 2);
          if (line) continue;
          if (event.event === "problem") problem = JSON.parse(event.data);
          else if (event.data) texts.push(event.data);
          cursor.id = event.id ?? cursor.id;
          event = {};
        }
        receive(texts);
        if (problem) throw new Problem(problem.error_code, problem.message);
        report(null);
      }
      throw noAnswer();
    } catch (error) {
      if (signal.aborted) return;
      report(error);
      if (!error.passes) return;
    }
    await sleep(RETRY_MS);
  }
}
