// A queue's messages, and the cards that list them by state.

import { call } from "./api.js";
import { h } from "./dom.js";
import { bytes, escaped, number, time } from "./format.js";
import { paged } from "./pages.js";
import { changed } from "./route.js";
import * as ui from "./widgets.js";

const PREVIEW_BYTES = 2048;
const LISTED_BYTES = 2 ** 20;
export const PAGE = 10;

export const read = (name, query) => call("api/queue/messages", { name, limit: PAGE, ...query });

const ADAPTERS_OWN = /-schedule-version$/; // a header that tells an operator nothing
const FRAMEWORKS = { celery: "Celery", dramatiq: "Dramatiq", taskiq: "taskiq", django: "Django" };

/** A task's call or else the body's text, with what else a put has said about it. */
export function body({ body, binary, size, headers, task, key, group, priority }, remark) {
  const shownKey = task ? task.key : key;
  const facts = [
    ...(task ? [task.id && `${FRAMEWORKS[task.framework]} task ${task.id}`] : [size != null && bytes(size), binary && "base64"]),
    shownKey && `key ${shownKey}`, group && `group ${group}`, priority && `priority ${priority}`,
    ...Object.entries(headers).filter(([name]) => !(task && ADAPTERS_OWN.test(name))).map((pair) => pair.join(": ")),
  ];
  const text = task ? h("pre.call", escaped(task.call)) : h("pre", body);
  return [text, h("small.name", escaped(facts.filter(Boolean).join(" · "))), remark];
}

export const open = (label, { id }) => h("a", { href: changed({ find: id }), onclick: () => scrollTo(0, 0) }, label);

const ifCut = (message) =>
  !message.isWhole && message.size > PREVIEW_BYTES && h("small", "Cut at 2 KiB. ", open("Show all", message));
const envelope = (message) => h("details",
  h("summary", `Envelope, ${bytes(message.size)}`, message.binary && " in base64"), h("pre", message.body), ifCut(message));

const preview = (message) => body(message, !message.task && ifCut(message));
const whole = (message) => body(message, message.task ? envelope(message) : ifCut(message));

function lastFailure({ failure, reason }) {
  if (!failure) return ui.name(reason);
  const { type, text, worker, at } = failure;
  return [
    ui.name(text ? `${type}: ${text}` : type),
    h("small.name", time(at), worker && ` on ${escaped(worker)}`),
    reason && !reason.includes(text || type) && h("small.name", escaped(reason)),
  ];
}

const ID = ui.text("Id", (message) => open(message.id, message));
const BODY = ui.text("Body", preview);
const DUE = ui.field("Due", "due_at", ui.moment);
const ENQUEUED = ui.field("Enqueued", "enqueued_at", time);
const deliveries = ({ deliveries, task }) => [number(deliveries), task?.retries > 0 && h("small", `retry ${task.retries}`)];
const ATTEMPTS = [ui.figure("Deliveries", deliveries), ui.text("Last failure", lastFailure)];
const COLUMNS = [ID, BODY, ENQUEUED, ...ATTEMPTS];

function rows(columns, page, buttons, empty) {
  const action = ui.buttons((message) => buttons.ofMessage(message));
  return [ui.table([...columns, action], page.items, page.error ?? empty), page.pager];
}

let runningTasks = new Map(); // by queue and id, so that a long job is read once

/** The jobs of a diagnosis, each with its `task` if it has one. */
export function withTasks(name, jobs) {
  const known = runningTasks;
  runningTasks = new Map();
  return Promise.all(jobs.map(async (job) => {
    const place = `${name} ${job.id}`;
    const message = known.get(place) ?? await read(name, { id: job.id }).then(({ items }) => items[0], () => null);
    runningTasks.set(place, message);
    return { ...job, task: message?.task };
  }));
}

/** The rows of a search, which may have any state. */
export function results(page, buttons, empty) {
  const columns = [
    ui.text("Id", (job) => [job.id, h("small", ui.badge(job.state, job.state === "dead" ? "bad" : ""))]),
    ui.text("Body", whole), DUE, ENQUEUED, ...ATTEMPTS,
  ];
  return rows(columns, page, buttons, empty);
}

export async function delayed(stats, buttons) {
  if (!stats.delayed) return ui.cardIf(false);
  const page = await paged("delayed", (after) => read(stats.name, { delayed: true, after }));
  return ui.card("Delayed jobs, soonest first",
    rows([ID, BODY, DUE, ...ATTEMPTS], page, buttons, "No job is delayed."));
}

export async function dead({ name }, buttons) {
  const page = await paged("dead", (after) => read(name, { dead: true, newest: true, after }));
  return ui.card("Dead letters, newest first", rows(COLUMNS, page, buttons, "No dead letters."));
}

/** A list that has offsets in place of cursors, and so cannot reach all of its `total`. */
async function fromStart(parameter, stats, query, total) {
  const page = await paged(parameter, async (offset = 0) => {
    const { items, more } = await read(stats.name, { ...query, offset });
    const end = Number(offset) + items.length;
    return { items, end, next: more && end };
  });
  // A short list of small messages is whole, even if it has shrunk since `total` was read.
  const mayBeCut = page.end > PAGE || stats.bytes > LISTED_BYTES;
  const cut = mayBeCut && page.items.length > 0 && !page.next && page.end < total;
  return [page, ui.note(cut && `This list ends after ${number(page.end)} of ${number(total)}. `
    + "It reaches only the first 1,000 messages, or 1 MiB. Find a later one by its id or key.")];
}

export async function retrying(stats, buttons) {
  const [page, cut] = await fromStart("retried", stats, { retrying: true }, stats.retrying);
  return ui.cardIf(page.items.length || page.error, "Being retried", rows(COLUMNS, page, buttons), cut);
}

export async function ready(stats, buttons) {
  const [page, cut] = await fromStart("next", stats, {}, stats.ready - stats.held);
  const empty = stats.ready ? "The ready messages cannot be delivered yet." : "No message is ready.";
  return ui.card("Next messages", rows(COLUMNS, page, buttons, empty), cut,
    ui.note(page.items.length > 0 && stats.held > 0 && `Not listed: ${number(stats.held)} that cannot be delivered yet.`));
}
