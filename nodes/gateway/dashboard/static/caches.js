// All caches, and the MESI states of one key.

import { call } from "./api.js";
import { bytes, number, percent } from "./format.js";
import * as ui from "./widgets.js";

const STATES = {
  M: ["Modified", "warn"], E: ["Exclusive", "good"], S: ["Shared", "color0"], I: ["Invalid"],
};

function storeHealth({ store }) {
  if (!store) return ui.badge("embedded");
  const state = store.full ? ["Redis full", "warn"] : store.up ? ["Redis up", "good"] : ["Redis down", "bad"];
  return [ui.badge(...state), " ", store.failure || store.warning];
}

const limit = (value) => bytes(value || null);

const CACHES = [
  ui.text("Name", (row) => ui.link("cache", row.name), "name"),
  ui.text("Mode", (row) => ui.badge(row.durable ? "durable" : "volatile")),
  ui.field("Keys", "keys"),
  ui.field("Memory", "memory_bytes", bytes),
  ui.figure("Limit", (row) => limit(row.max_bytes)),
  ui.field("Evictions", "evictions"),
];

const NODES = [
  ui.text("Node", (node) => node.name),
  ui.text("Store", storeHealth),
  ui.figure("Hit rate", (node) => percent(node.hits, node.hits + node.misses)),
  ui.field("Memory", "memory_bytes", bytes),
  ui.field("Limit", "limit_bytes", limit),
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
  const nodes = cluster.nodes.flatMap(({ name, cache }) => (cache ? { name, ...cache } : []));
  const sum = (key) => nodes.reduce((total, node) => total + node[key], 0);
  const reads = sum("hits") + sum("misses");
  const content = [
    ui.heading("Caches", ui.input("search", query.search, "Search caches")),
    ui.tiles(
      ["Hit rate at nodes", percent(sum("hits"), reads)], ["Reads", number(reads)],
      ["Memory, all copies", bytes(sum("memory_bytes"))], ["Evictions", number(sum("evictions"))]),
    page.error ? ui.warning(page.error.message) : ui.listing(CACHES, page, query, "No caches to show."),
    ui.card("By node, since it started", ui.table(NODES, nodes, "No node reports cache figures.")),
  ];
  return { content };
}

export async function cache({ name = "", key = "" }) {
  // Without a key this still checks that the node responds and the cache is readable.
  const line = await call("api/cache/line", { name, key });
  const copies = line.holders.filter((holder) => holder.state !== "I").length;
  const states = [
    ui.tiles(["Home", line.home], ["Cached copies", copies],
      ["Write in progress", line.writing ? "yes" : "no"]),
    ui.card("MESI state at each holder", ui.table(HOLDERS, line.holders, "No node responds.")),
  ];
  const content = [
    ui.heading(name, ui.input("key", key, "Key to watch")),
    key ? states : ui.card("Watch a key", ui.note("Type a key to see who holds a copy of it.")),
  ];
  return { content, refresh: 1 };
}
