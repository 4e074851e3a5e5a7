// All queues, and one queue with its messages and dead letters.

import { call, mayWriteQueue } from "./api.js";
import { h } from "./dom.js";
import { bytes, duration, number, plural } from "./format.js";
import * as ui from "./widgets.js";

const PREVIEW_BYTES = 2048;

function state({ paused, ready, leased, consumers, ack_rate }) {
  if (paused) return ui.badge("paused", "warn");
  if (leased || ack_rate || (ready && consumers)) return ui.badge("active", "good");
  return ready ? ui.badge("no consumer", "warn") : ui.badge("idle");
}

const oldest = (row) => duration(row.ready ? row.oldest : null);

const QUEUES = [
  ui.text("Name", (row) => ui.link("queue", row.name), "name"),
  ui.text("State", state),
  ui.field("Ready", "ready"),
  ui.figure("Oldest", oldest, "oldest"),
  ui.field("Leased", "leased"),
  ui.field("Delayed", "delayed"),
  ui.field("Dead", "dead", (count) => count && ui.badge(number(count), "bad")),
  ui.field("Size", "bytes", bytes),
  ui.field("Puts/s", "put_rate"),
  ui.field("Acks/s", "ack_rate"),
  ui.field("Consumers", "consumers"),
];

function body({ body, binary, size, headers }) {
  const facts = [
    bytes(size), binary && "base64", size > PREVIEW_BYTES && "truncated",
    ...Object.entries(headers).map((pair) => pair.join(": ")),
  ];
  return [h("pre", body), h("small.name", facts.filter(Boolean).join(" · "))];
}

const MESSAGES = [
  ui.text("Id", (message) => message.id),
  ui.text("Body", body),
  ui.field("Enqueued", "enqueued_at", (at) => (at ? new Date(at * 1000).toLocaleString() : "–")),
  ui.field("Deliveries", "deliveries"),
];

export async function queues(parameters) {
  const query = ui.listQuery(parameters, "ready");
  const page = await call("api/queues", query);
  const missing = page.unavailable.join(", ");
  const content = [
    ui.heading("Queues", ui.input("search", query.search, "Search queues")),
    ui.warning(missing !== "" && `Queues are missing: no response from partitions ${missing}.`),
    ui.listing(QUEUES, page, query, "No queues to show."),
  ];
  return { content, refresh: page.total > 5000 ? 5 : 2 };
}

export async function queue({ name = "", offset = 0, dead_offset = 0 }, user) {
  const nextQuery = { name, offset, limit: 10 };
  const deadQuery = { ...nextQuery, offset: dead_offset, dead: true };
  const [stats, next, dead] = await Promise.all([
    call("api/queue", { name }),
    call("api/queue/messages", nextQuery),
    call("api/queue/messages", deadQuery),
  ]);
  const buttons = actions(stats, user);
  const retention = stats.settings.dead_retention;
  const deadColumns = [
    ...MESSAGES,
    ui.text("Reason", (message) => h("span.name", message.reason || "–")),
    ui.figure("Action", buttons.redrive),
  ];
  const content = [
    ui.heading(name, state(stats), buttons.pause, buttons.purge,
      stats.dead > 0 && buttons.redriveAll, stats.dead > 0 && buttons.purgeDead),
    ui.tiles(
      ["Ready", number(stats.ready)], ["Oldest", oldest(stats)], ["Leased", number(stats.leased)],
      ["Delayed", number(stats.delayed)], ["Dead letters", number(stats.dead)],
      ["Size", bytes(stats.bytes)], ["Consumers", number(stats.consumers)]),
    ui.note(`${number(stats.put)} put, ${number(stats.acked)} acknowledged, ` +
      `${number(stats.redelivered)} redelivered. Visibility timeout ` +
      `${duration(stats.settings.visibility)}. Partition ${stats.partition} on ${stats.primary}.` +
      (retention ? ` Dead letters are kept for ${duration(retention)}.` : "")),
    ui.card("Dead letters", ui.table(deadColumns, dead.items, "No dead letters."),
      ui.pager(deadQuery, dead.more, null, "dead_offset")),
    ui.card("Next messages", ui.table(MESSAGES, next.items, "No message is ready."),
      ui.pager(nextQuery, next.more)),
  ];
  return { content };
}

function actions({ name, paused, ready, delayed, dead }, user) {
  const denied = !mayWriteQueue(user, name) && `Needs the rule queue:${name}:write`;
  const button = (label, verb, question, done, query) => ui.action(label, {
    path: `api/queue/${verb}`, query: { name, ...query }, danger: verb === "purge",
    question, done, denied,
  });
  const requeued = ({ count }) => `Requeued ${plural(count, "message")}.`;
  return {
    pause: paused
      ? button("Resume", "resume", `Resume deliveries from “${name}”?`, () => "Resumed.")
      : button("Pause", "pause", `Stop deliveries from “${name}”?`, () => "Paused."),
    purge: button("Purge", "purge",
      `Delete all ready and delayed messages of “${name}” (now ${number(ready + delayed)})? ` +
        "This cannot be undone.",
      ({ count }) => `Deleted ${plural(count, "message")}.`),
    purgeDead: button("Delete dead letters", "purge",
      `Delete all dead letters of “${name}” (now ${number(dead)})? This cannot be undone.`,
      ({ count }) => `Deleted ${plural(count, "dead letter")}.`, { dead: true }),
    redriveAll: button("Redrive all", "redrive",
      `Requeue ${plural(dead, "dead letter")} of “${name}”?`, requeued),
    redrive: ({ id }) => button("Redrive", "redrive", `Requeue message ${id}?`, requeued, { id }),
  };
}
