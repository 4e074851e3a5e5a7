// All locks with the wait-for graph, and one lock.

import { call } from "./api.js";
import { waitGraph } from "./drawings.js";
import { age, client, duration, plural, some } from "./format.js";
import * as ui from "./widgets.js";

const clients = (claims, count) => some(claims.map(client), count);
const oldest = ([claim]) => (claim ? age(claim) : "–");

const LOCKS = [
  ui.text("Name", (row) => ui.link("lock", row.name), "name"),
  ui.text("Mode", (row) => ui.badge(row.holders[0]?.mode ?? "free")),
  ui.text("Held by", (row) => clients(row.holders, row.holder_count)),
  ui.figure("Held for", (row) => oldest(row.holders), "age"),
  ui.figure("Waiters", (row) => row.waiter_count && ui.badge(row.waiter_count, "warn"), "waiters"),
  ui.text("Next in line", (row) => clients(row.waiters, row.waiter_count)),
  ui.figure("Longest wait", (row) => oldest(row.waiters)),
];

const VICTIMS = [
  ui.text("Aborted client", client),
  ui.text("Cycle of locks", (victim) => victim.locks.join(" → ")),
  ui.figure("When", (victim) => `${duration(victim.age)} ago`),
];

const CLAIMS = [
  ui.text("Client", client),
  ui.text("Mode", (claim) => ui.badge(claim.mode)),
  ui.field("Session", "session", String),
  ui.figure("Age", age),
];

export async function locks(parameters) {
  const query = ui.listQuery(parameters, "waiters");
  const [page, graph] = await Promise.all([
    call("api/locks", query),
    call("api/waits", { search: query.search }),
  ]);
  const content = [
    ui.heading("Locks", ui.input("search", query.search, "Search locks")),
    ui.warning(!page.current && "This node has no leader, so these figures may be old."),
    ui.card("Who waits for whom",
      graph.edges.length ? waitGraph(graph.edges) : ui.note(page.current ? "No client waits for another." : ui.UNKNOWN),
      graph.more && ui.note("Only the longest waits are drawn. Search or open a lock for others.")),
    ui.listing(LOCKS, page, query, "No lock is held.", !page.current),
    ui.card("Recent deadlock victims", ui.table(VICTIMS, graph.victims, "No recent deadlock.")),
  ];
  return { content, refresh: page.refresh };
}

export async function lock({ name = "", offset = 0 }, user) {
  const query = { name, offset, limit: 50 };
  const { token, holders, waiters, holder_count, waiter_count } = await call("api/lock", query);
  const release = ui.action("Force release", {
    path: "api/lock/release",
    query: { name, token },
    question: `Take “${name}” from ${clients(holders.slice(0, 3), holder_count)}? ` +
      "A holder may keep working until it notices.",
    done: ({ count }) => `Released from ${plural(count, "holder")}.`,
    denied: user.admin ? !token && "The lock is not held" : "Needs the admin role",
    danger: true,
  });
  const content = [
    ui.heading(name, release),
    ui.tiles(["Holders", holder_count], ["Waiters", waiter_count], ["Fencing token", token || "–"]),
    ui.card("Holders", ui.table(CLAIMS, holders, token ? "See the first page." : "Not held.")),
    ui.card("Waiters, in order", ui.table(CLAIMS, waiters, "No waiters.")),
    ui.pager(query, Number(offset) + query.limit < Math.max(holder_count, waiter_count)),
  ];
  return { content };
}
