// All queues, and one queue with its messages and dead letters.

import { call, mayWriteQueue } from "./api.js";
import { evidence, verdict } from "./diagnosis.js";
import { h } from "./dom.js";
import { bytes, duration, escaped, number, plural } from "./format.js";
import { changed } from "./route.js";
import * as ui from "./widgets.js";

const PREVIEW_BYTES = 2048;

const state = ({ diagnosis: { state, tone, sentence } }) =>
  h("span", { title: escaped(sentence) }, ui.badge(state, tone));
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

const time = (at) => (at ? new Date(at * 1000).toLocaleString() : "–");

function lastFailure({ failure, reason }) {
  if (!failure) return ui.name(reason);
  const { type, text, worker, at } = failure;
  return [
    ui.name(text ? `${type}: ${text}` : type),
    h("small.name", time(at), worker && ` on ${escaped(worker)}`),
    reason && !reason.includes(text || type) && h("small.name", escaped(reason)),
  ];
}

const MESSAGES = [
  ui.text("Id", (message) => message.id),
  ui.text("Body", body),
  ui.field("Enqueued", "enqueued_at", time),
  ui.field("Deliveries", "deliveries"),
  ui.text("Last failure", lastFailure),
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

/** The diagnosis must show even if the bodies cannot be read. */
const peek = (query) =>
  call("api/queue/messages", query).catch(({ message }) => ({ items: [], error: message }));

/** A link to the dead letters after an id, or to the first ones. Offsets reach only 1,000. */
const deadLink = (label, after) =>
  h("p", h("a", { href: changed({ dead_after: after, dead_offset: 0 }) }, label));

export async function queue(
  { name = "", offset = 0, dead_offset = 0, dead_after, retry_offset = 0 }, user,
) {
  const nextQuery = { name, offset, limit: 10 };
  const deadQuery = { ...nextQuery, offset: dead_offset, dead: true };
  if (dead_after) deadQuery.after = dead_after;
  const retryQuery = { ...nextQuery, offset: retry_offset, retrying: true };
  const [stats, report] = await Promise.all(
    ["api/queue", "api/queue/why"].map((path) => call(path, { name })));
  const details = evidence(stats, report);
  const [next, dead, retried] = await Promise.all(
    [peek(nextQuery), peek(deadQuery), peek(retryQuery)]);
  const noNext = stats.ready ? "The ready messages cannot be delivered yet." : "No message is ready.";
  const buttons = actions(stats, user);
  const retention = stats.settings.dead_retention;
  const deadColumns = [
    ...MESSAGES,
    ui.figure("Action", (message) =>
      [buttons.redrive(message), " ", buttons.discard(message)]),
  ];
  const content = [
    ui.heading(name, state(report), buttons.pause, buttons.purge,
      stats.dead > 0 && buttons.redriveAll, stats.dead > 0 && buttons.purgeDead),
    verdict(report),
    ui.tiles(
      ["Ready", number(stats.ready)], ["Oldest", oldest(stats)], ["Leased", number(stats.leased)],
      ["Delayed", number(stats.delayed)], ["Dead letters", number(stats.dead)],
      ["Size", bytes(stats.bytes)], ["Consumers", number(stats.consumers)]),
    ui.note(`${number(stats.put)} put, ${number(stats.acked)} acknowledged, ` +
      `${number(stats.redelivered)} redelivered, ${number(stats.expired)} expired, ` +
      `${number(stats.dropped)} dropped. Visibility timeout ` +
      `${duration(stats.settings.visibility)}, which workers can extend. ` +
      `Partition ${stats.partition} on ${stats.primary}.` +
      (retention ? ` Dead letters are kept for ${duration(retention)}.` : "")),
    details,
    ui.cardIf(retried.items.length || retried.error || retry_offset, "Being retried",
      ui.table(MESSAGES, retried.items, retried.error ?? "This page is past the end."),
      ui.pager(retryQuery, retried.more, null, "retry_offset")),
    ui.card("Dead letters", ui.table(deadColumns, dead.items, dead.error ?? "No dead letters."),
      ui.pager(deadQuery, dead.more, null, "dead_offset"),
      Boolean(dead.next) && !dead.more && deadLink("Later dead letters", dead.next),
      Boolean(dead_after) && deadLink("Oldest dead letters", "")),
    ui.card("Next messages", ui.table(MESSAGES, next.items, next.error ?? noNext),
      ui.pager(nextQuery, next.more)),
  ];
  return { content };
}

function actions({ name, paused, ready, delayed, dead }, user) {
  const denied = !mayWriteQueue(user, name) && `Needs the rule queue:${name}:write`;
  const button = (label, verb, question, done, query) => ui.action(label, {
    path: `api/queue/${verb}`, query: { name, ...query }, question, done, denied,
    danger: ["purge", "discard"].includes(verb),
  });
  const requeued = ({ count }) => `Requeued ${plural(count, "message")}.`;
  const deleted = ({ count }) => `Deleted ${plural(count, "dead letter")}.`;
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
      deleted, { dead: true }),
    discard: ({ id }) => button("Delete", "discard",
      `Delete dead letter ${id}? This cannot be undone.`, deleted, { id }),
    redriveAll: button("Redrive all", "redrive",
      `Requeue ${plural(dead, "dead letter")} of “${name}”?`, requeued),
    redrive: ({ id }) => button("Redrive", "redrive", `Requeue message ${id}?`, requeued, { id }),
  };
}
