// The overview: health, load, nodes and partitions.

import { call, callBriefly } from "./api.js";
import { h } from "./dom.js";
import { chart, ring, swatch } from "./drawings.js";
import { bytes, duration, escaped, number, plural, role } from "./format.js";
import { url } from "./route.js";
import { badge, card, cardIf, field, figure, ifOld, link, note, table, text, tiles, warning } from "./widgets.js";

const TONES = { healthy: "good", degraded: "warn", unavailable: "bad" };
const ROLES = { leader: "good", follower: "", silent: "bad", dead: "bad" };

const TROUBLED = { attention: true, sort: "state", order: "desc" };

export async function overview() {
  const [cluster, queues] = await Promise.all(
    [call("api/cluster"), callBriefly("api/queues", { ...TROUBLED, limit: 10 })]);
  const { totals, history, nodes, partitions } = cluster;
  const content = [
    verdict(cluster),
    upgrade(cluster.upgrade),
    cluster.overloads.map(overload),
    attention(queues),
    tiles(
      ["Locks held", number(totals.lock_held), url("locks", { sort: "age" })],
      ["Lock waiters", number(totals.lock_waits), url("locks")],
      ["Queues", number(totals.queue_count), url("queues")],
      ["Messages ready", number(totals.queue_ready), url("queues", { sort: "ready" })],
      ["Dead letters", number(totals.queue_dead), url("queues", { sort: "dead" })]),
    h("div.halves",
      card("Operations per second",
        chart("Throughput", history, { locks: "Locks", queues: "Queues", caches: "Caches" })),
      card("Latency at the slowest node, ms",
        chart("Latency", history, { ms_p50: "Median", ms_p99: "99th percentile" }))),
    h("div.with-aside",
      card("Nodes", nodeTable(cluster)),
      card("Hash ring", ring(partitions, nodes), moves(partitions), shortage(partitions))),
    cardIf(cluster.zones?.length, "Zones", zoneTable(cluster.zones ?? [])),
    card("Space for queues", spaceTable(nodes)),
  ];
  return { content };
}

function verdict({ verdict, failures_tolerated, reasons, node }) {
  const tolerance = `Tolerates ${plural(failures_tolerated, "more node failure")}. `;
  return h(`section.card.verdict.${TONES[verdict]}`,
    h("h1", verdict[0].toUpperCase() + verdict.slice(1)),
    h("span", verdict !== "unavailable" && tolerance, h("span.muted", `Seen from ${node}.`)),
    reasons.map((reason) => h("p", h("strong", reason.message), h("br"), `Next: ${reason.next_step}`)));
}

function upgrade(unfinished) {
  if (!unfinished) return warning("");
  const { in_force, supported, withheld, waits_for } = unfinished;
  const step = waits_for ? `It waits for ${waits_for}. Then run` : "Run";
  return warning(`The upgrade from cluster version ${in_force} to ${supported} is unfinished, `
    + `and withholds ${withheld}. ${step} “coterie upgrade finish”.`);
}

function attention(queues) {
  const title = "Queues that need attention";
  if (!queues.response) return card(title, note("Unknown: the list of queues has not arrived."));
  const { items, total } = queues.response;
  const columns = [
    text("Queue", (row) => link("queue", row.name)),
    text("State", ({ diagnosis }) => badge(diagnosis.state, diagnosis.tone)),
    text("Why", ({ diagnosis }) => h("span.name", escaped(diagnosis.sentence))),
  ];
  return cardIf(total || queues.oldSince, title, ifOld(queues), table(columns, items, "None."),
    h("p", total > items.length
      && h("a", { href: url("queues", TROUBLED) }, `And ${number(total - items.length)} more`)));
}

function overload({ node, clients }) {
  const shares = Object.entries(clients).map(([name, share]) => `${name} (${Math.round(share * 100)} %)`);
  const senders = shares.length ? ` The waiting work is from ${shares.join(", ")}.` : "";
  return warning(`${node} is overloaded, and slows its busiest clients.${senders}`);
}

function nodeTable({ nodes, partitions, round_trips_ms }) {
  const led = (node) => partitions.filter((one) => one.leader === node.name).length;
  const held = (node) => partitions.filter((one) => one.replicas.includes(node.name)).length;
  const name = (node) => [
    swatch(node.role === "unreachable" ? -1 : nodes.indexOf(node), node.name),
    h("small", node.endpoint.replace("tcp://", "")),
  ];
  return table([
    text("Node", name),
    text("Role", (node) => badge(role(node), ROLES[role(node)] ?? "warn")),
    figure("Partitions led", (node) => (node.role === "unreachable" ? "–" : `${led(node)} of ${held(node)}`)),
    field("Lag", "lag"),
    field("Fsync p99, ms", "fsync_ms_p99"),
    figure("Round trip, ms", (node) => number(round_trips_ms?.[node.name])),
    field("Memory", "memory_bytes", bytes),
    field("Up", "uptime", duration),
    figure("Version", (node) => node.version ?? "–"),
  ], nodes, "No node responds.");
}

function zoneTable(zones) {
  return table([
    text("Zone", (zone) => zone.name),
    text("Nodes", (zone) => zone.nodes.join(", ")),
    text("Its loss", (zone) => (zone.loss_tolerated ? badge("tolerated", "good") : badge("not tolerated", "warn"))),
  ], zones);
}

function spaceTable(nodes) {
  const share = (used, limit) => (used == null ? "–" : `${bytes(used)} of ${bytes(limit)}`);
  return table([
    text("Node", (node) => node.name),
    figure("In memory", ({ queues }) => share(queues?.memory_bytes, queues?.memory_limit_bytes)),
    figure("On disk", ({ queues }) => share(queues?.disk_bytes, queues?.disk_limit_bytes)),
    figure("To copy", ({ queues }) => bytes(queues?.missing_bytes)),
  ], nodes, "No node responds.");
}

function shortage(partitions) {
  const short = partitions.filter((one) => one.responding?.length < Math.max(1, one.replicas.length));
  return note(short.length > 0 && `Copies of ${plural(short.length, "partition")} do not respond.`);
}

function moves(partitions) {
  const moving = partitions.filter((one) => one.moving || one.learners.length);
  if (!moving.length) return note(`${plural(partitions.length, "partition")}, none moving.`);
  return moving.map(({ number, learners }) =>
    note(`Partition ${number} is moving${learners.length ? ` to ${learners.join(", ")}` : ""}.`));
}
