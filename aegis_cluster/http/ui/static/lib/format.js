// Figures, sizes and times for people. An unknown one is a dash, never a zero.

export const UNKNOWN = "–";
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

const known = (format) => (value) => (value == null ? UNKNOWN : format(value));

export const number = known(WHOLE.format);
export const short = known(SHORT.format);
export const rate = known((value) => `${value < 10 ? short(value) : number(value)}/s`);
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** In the units of the settings and commands: 1 KB is 1,024 bytes. */
export const size = known((bytes) => {
  const power = [0, 1, 2, 3].find((power) => bytes < 1000 * 1024 ** power) ?? 4;
  const scaled = bytes / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 99.95 ? 1 : 0)} ${["B", "KB", "MB", "GB", "TB"][power]}`;
});

export const duration = known((seconds) => {
  const units = [[86_400, "d"], [3600, "h"], [60, "min"]];
  const [length, unit] = units.find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${seconds < 10 ? short(seconds) : number(seconds / length)} ${unit}`;
});

/** A run time; nothing if there is none. */
export const took = (seconds) => (seconds == null ? "" : seconds < 1 ? `${Math.round(seconds * 1000)} ms` : duration(seconds));

export const capitalized = (word) => word[0].toUpperCase() + word.slice(1);

/** Partitions without a leader have no known rate. */
export const topicRate = (topic) => rate(topic.leaderless ? null : topic.rate);

/** Offsets are counted. Markers of transactions have some, and compaction leaves most of them empty. */
export const stored = ({ messages, compacted }) => (compacted && messages ? "≤ " : "") + number(messages);

/** Settings with their units in the values: {retention_ms: 60000} becomes [["retention", "60 s"]]. */
export const withUnits = (settings) => Object.entries(settings).flatMap(([name, value]) => {
  if (Array.isArray(value)) return value;
  const format = name.endsWith("_ms") ? (ms) => duration(ms / 1000) : name.endsWith("_bytes") && size;
  return [[name.replace(/_ms$/, ""), !format ? value : value == null ? "unlimited" : format(value)]];
});

/** In the reader's time zone. */
export const time = known((when) => {
  const date = new Date(when);
  return Number.isNaN(date.getTime()) ? String(when) : date.toLocaleString("sv");
});

/** A key or a header, which is text or {"base64": …}. */
export const textOf = (value) => (typeof value?.base64 === "string" ? `base64:${value.base64}` : value);

export const cut = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);
