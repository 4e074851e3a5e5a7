// Formats figures. A missing one is a dash.

const orDash = (format) => (value) => (value == null ? "–" : format(value));
const plain = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const number = orDash((value) => plain.format(value >= 100 ? Math.round(value) : value));
export const compact = orDash(short.format);
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const percent = (part, whole) => (whole ? `${number((100 * part) / whole)} %` : "–");

export const bytes = orDash((value) => {
  const power = Math.min(4, Math.floor(Math.log2(value || 1) / 10));
  return `${number(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const duration = orDash((seconds) => {
  if (seconds < 120) return `${number(seconds < 1 ? seconds : Math.floor(seconds))} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${number(seconds / 3600)} h` : `${number(seconds / 86400)} d`;
});

const UNITS = Object.entries({ d: 86400e6, h: 3600e6, min: 60e6 }); // in microseconds

/** A setting, which `duration` would round: "2 min 30 s". */
export const exactly = orDash((seconds) => {
  let left = Math.round(seconds * 1e6);
  const parts = UNITS.flatMap(([unit, size]) => {
    const count = Math.floor(left / size);
    left -= count * size;
    return count ? `${count} ${unit}` : [];
  });
  return [...parts, ...(left || !parts.length ? [`${left / 1e6} s`] : [])].join(" ");
});

/** A Unix time with the name of its zone, which is by default the browser's. */
export const time = (at, timeZone) =>
  (at ? new Date(at * 1000).toLocaleString(undefined, { timeZone, timeZoneName: "short" }) : "–");

export const clock = (ms) => new Date(ms).toLocaleTimeString();

export const age = (claim) => (claim.older ? "over " : "") + duration(claim.age);
export const client = (claim) => claim.client || `owner ${claim.owner}`;

/** A node's role, in the words of `coterie status`. */
export function role(node) {
  if (node.role !== "unreachable") return node.role;
  return node.dead ? "dead" : node.slow ? "slow" : "silent";
}

/** The first `names` of `count`. */
export function some(names, count) {
  const rest = count > names.length ? ` and ${count - names.length} more` : "";
  return names.join(", ") + rest || "–";
}

/** Spell out the characters that are invisible, break a line or reorder it, as the commands do. */
export const escaped = (text) => text.replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu,
  (c) => (c === "\n" ? "\\n" : `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`));

/** As `escaped`, for a text that may have lines and tabs. */
export const legible = (text) => text.replace(/[^\t\r\n]+/g, escaped);
