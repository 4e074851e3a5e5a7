// All caches, and the MESI states of one key.

import { call, callBriefly } from "./api.js";
import { h } from "./dom.js";
import { bytes, duration, number, percent, role } from "./format.js";
import { reload } from "./route.js";
import * as ui from "./widgets.js";

const STATES = {
  M: ["Modified", "warn"], E: ["Exclusive", "good"], S: ["Shared", "color0"], I: ["No copy"],
};

function storeHealth({ store, absence }) {
  if (absence) return ui.badge(absence, "bad");
  if (!store) return ui.badge("embedded");
  const state = store.full ? ["Redis full", "warn"] : store.up ? ["Redis up", "good"] : ["Redis down", "bad"];
  return [ui.badge(...state), " ", store.failure || store.warning];
}

const RECENT_MS = 10000;
const readings = []; // [time, nodes], oldest first

const reads = (node) => node.hits + node.misses;

/** Give each node its counts of the last seconds. Totals since its start hide a recent change. */
function withRecentCounts(nodes) {
  const now = Date.now();
  // A large cluster refreshes less often than that, so one older reading may stay.
  while (readings[0]?.[0] < now - (readings.length > 1 ? 1 : 6) * RECENT_MS) readings.shift();
  readings.push([now, nodes]);
  return nodes.map((node) => {
    const before = readings[0][1].find(({ name }) => name === node.name) ?? node;
    const restarted = reads(before) > reads(node) || before.reads_with_value > node.reads_with_value;
    const since = (key) => (node[key] == null ? null : node[key] - (restarted ? 0 : before[key]));
    const keys = ["hits", "misses", "reads_with_value"];
    return { ...node, recent: Object.fromEntries(keys.map((key) => [key, since(key)])) };
  });
}

/** The share of reads that found a value. */
function hitRate(counts) {
  const sum = (value) => counts.reduce((total, one) => total + value(one), 0);
  return percent(sum((one) => one.reads_with_value), sum(reads));
}

function nodeLimit({ limit_bytes, volatile_limit_bytes, absence }) {
  if (absence) return "–";
  return limit_bytes ? bytes(limit_bytes) : `${bytes(volatile_limit_bytes)} for volatile`;
}

function cacheLimit({ max_bytes, durable }, nodes) {
  if (max_bytes) return bytes(max_bytes);
  return durable && nodes.some((node) => node.store) ? "none" : "the nodes' limit";
}

const cacheColumns = (nodes) => [
  ui.text("Name", (row) => ui.link("cache", row.name), "name"),
  ui.text("Mode", (row) => ui.badge(row.durable ? "durable" : "volatile")),
  ui.field("Keys", "keys"),
  ui.field("Memory", "memory_bytes", bytes),
  ui.figure("Limit", (row) => cacheLimit(row, nodes)),
  ui.field("Evictions", "evictions"),
];

const NODES = [
  ui.text("Node", (node) => node.name),
  ui.text("Store", storeHealth),
  ui.figure("Hit rate", (node) => hitRate([node])),
  ui.field("Memory", "memory_bytes", bytes),
  ui.field("Volatile", "volatile_bytes", bytes),
  ui.figure("Limit", nodeLimit),
  ui.field("Evictions", "evictions"),
];

const HOLDERS = [
  ui.text("Holder", (holder) => holder.name),
  ui.text("Kind", (holder) => (holder.kind === "node" ? "node" : "near cache")),
  ui.text("State", (holder) => ui.badge(...(STATES[holder.state] ?? ["Unknown"]))),
  ui.figure("Version", (holder) => (holder.state !== "I" && holder.version) || "–"),
];

export async function caches(parameters) {
  const query = ui.listQuery(parameters, "memory_bytes");
  // The store's health matters most when the listing fails.
  const [page, cluster] = await Promise.all([
    call("api/caches", query).catch((error) => ({ error })),
    call("api/cluster"),
  ]);
  if (page.error?.status === 0) throw page.error;
  const nodes = withRecentCounts(
    cluster.nodes.flatMap(({ name, cache }) => (cache ? { name, ...cache } : [])));
  const absent = cluster.nodes.filter((node) => node.role === "unreachable");
  const rows = [...nodes, ...absent.map((node) => ({ name: node.name, absence: role(node) }))];
  const missing = absent.filter((node) => !node.dead).map((node) => node.name).join(", ");
  const sum = (key) => nodes.reduce((total, node) => total + node[key], 0);
  const content = [
    ui.heading("Caches", ui.input("search", query.search, "Search caches")),
    ui.warning(missing && `The totals leave out the nodes that do not respond: ${missing}.`),
    ui.tiles(
      ["Hit rate now", hitRate(nodes.map((node) => node.recent))],
      ["Hit rate since start", hitRate(nodes)], ["Reads", number(sum("hits") + sum("misses"))],
      ["Memory, all copies", bytes(sum("memory_bytes"))], ["Evictions", number(sum("evictions"))]),
    page.error ? ui.warning(page.error.message) : ui.listing(cacheColumns(nodes), page, query, "No caches to show."),
    ui.card("By node, since it started", ui.table(NODES, rows, "No node reports cache figures.")),
  ];
  return { content };
}

function existence({ exists, holders }) {
  if (exists != null) return exists ? "yes" : "no";
  return holders.some((holder) => holder.state === "M") ? "at its writer" : "unknown";
}

const expiry = ({ exists, ttl }) => (!exists ? "–" : ttl == null ? "never" : `in ${duration(ttl)}`);

let lastRead = {};

/** A read counts as a use and can change the line's state, so it happens only on a click. */
function valueCard(name, key) {
  async function onclick() {
    const read = await call("api/cache/line", { name, key, value: true }).catch((error) => ({ error }));
    lastRead = { name, key, at: new Date().toLocaleTimeString(), ...read };
    reload();
  }
  const { at, value, error } = lastRead.name === name && lastRead.key === key ? lastRead : {};
  const facts = value ? [bytes(value.size), value.binary && "base64", value.truncated && "truncated"] : ["absent"];
  return ui.card("Value",
    value && h("pre", value.text),
    at && (error ? ui.warning(error.message) : h("small", [...facts, `read at ${at}`].filter(Boolean).join(" · "))),
    h("div.actions", h("button", { onclick }, "Read value")));
}

/** The size of one copy. A cache exists while it has keys or settings. */
function sizeTiles(listed) {
  if (listed && !listed.total) return ui.warning("There is no such cache, unless its values are in a Redis store.");
  const { durable, keys, bytes: size, memory_bytes, max_bytes, evictions } = listed?.items[0] ?? {};
  return ui.tiles(["Mode", !listed ? "unknown" : durable ? "durable" : "volatile"], ["Keys", number(keys)],
    ["Size", bytes(size)], ["Memory", bytes(memory_bytes)], ["max_bytes", bytes(max_bytes)],
    ["Evictions", number(evictions)]);
}

export async function cache({ name = "", key = "" }) {
  // Without a key this still checks that the node responds and the cache is readable.
  const [line, listed] = await Promise.all(
    [call("api/cache/line", { name, key }), callBriefly("api/caches", { name })]);
  const copies = line.holders.filter((holder) => holder.state !== "I").length;
  const states = [
    ui.tiles(["Exists", existence(line)], ["Expires", expiry(line)], ["Home", line.home],
      ["Cached copies", copies], ["Write in progress", line.writing ? "yes" : "no"]),
    ui.card("MESI state at each holder", ui.table(HOLDERS, line.holders, "No node responds."),
      ui.note(line.incomplete?.length > 0 && `No response from ${line.incomplete.join(", ")}.`),
      ui.note("The home serves a key without any cached copy.")),
    valueCard(name, key),
  ];
  const content = [
    ui.heading(name, ui.input("key", key, "Key to watch")),
    ui.ifOld(listed),
    sizeTiles(listed.response),
    key ? states : ui.card("Watch a key", ui.note("Type a key to see its TTL and who holds a copy of it.")),
  ];
  return { content, refresh: 1 };
}
