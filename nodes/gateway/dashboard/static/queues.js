// All queues, and one queue with its jobs, schedules and dead letters.

import { call } from "./api.js";
import { batches } from "./batches.js";
import { causes, evidence, verdict } from "./diagnosis.js";
import { h } from "./dom.js";
import { bytes, duration, escaped, exactly, number, plural } from "./format.js";
import { backlogs } from "./groups.js";
import * as messages from "./messages.js";
import { actions } from "./queue_actions.js";
import { changed } from "./route.js";
import { schedules } from "./schedules.js";
import * as search from "./search.js";
import * as ui from "./widgets.js";

const state = ({ diagnosis: { state, tone, sentence } }) =>
  h("span", { title: escaped(sentence) }, ui.badge(state, tone));
const oldest = (row) => duration(row.ready ? row.oldest : null);

const QUEUES = [
  ui.text("Name", (row) => ui.link("queue", row.name), "name"),
  ui.text("State", state, "state"),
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

/** Links that narrow the list to the queues that need attention, or to those in one state. */
function filters({ states }, query) {
  const filter = (label, { state, attention }) => h("a", {
    href: changed({ state, attention, offset: 0 }),
    "aria-current": state === query.state && attention === query.attention && "true",
  }, label);
  const counts = Object.entries({ ...(query.state && { [query.state]: 0 }), ...states });
  return h("div.filters", filter("All", {}), filter("Need attention", { attention: "true" }),
    counts.map(([state, count]) => filter(`${state} (${number(count)})`, { state })));
}

export async function queues(parameters) {
  const { state, attention } = parameters;
  const query = { ...ui.listQuery(parameters, "ready"), state, attention };
  const page = await call("api/queues", query);
  const missing = page.unavailable.join(", ");
  const content = [
    ui.heading("Queues", ui.input("search", query.search, "Search queues")),
    ui.warning(missing !== "" && `Queues are missing: no response from partitions ${missing}.`),
    filters(page, query),
    ui.listing(QUEUES, page, query, "No queues to show.", missing !== ""),
  ];
  return { content, refresh: page.total > 5000 ? 5 : 2 };
}

function facts(stats) {
  const { visibility, dead_retention, group_concurrency, group_order, group_rate, max_rate } = stats.settings;
  return [
    ui.note(`${number(stats.put)} put, ${number(stats.acked)} acknowledged, `
      + `${number(stats.redelivered)} redelivered, ${number(stats.expired)} expired, `
      + `${number(stats.dropped)} dropped. Partition ${stats.partition} on ${stats.primary}.`),
    ui.note(`Visibility timeout ${exactly(visibility)}, which workers can extend. `
      + `A group runs ${plural(group_concurrency, "job")} at a time (group_concurrency). `
      + (group_order ? "" : "A job that waits for its retry holds up no other (group_order). ")
      + (max_rate ? `Jobs start at up to ${max_rate} (max_rate).` : "There is no max_rate.")
      + (group_rate ? ` Those of one group start at up to ${group_rate} (group_rate).` : "")
      + (dead_retention ? ` Dead letters are kept for ${exactly(dead_retention)}.` : "")),
  ];
}

export async function queue({ name = "", find = "" }, user) {
  const [stats, report] = await Promise.all(
    ["api/queue", "api/queue/why"].map((path) => call(path, { name })));
  const buttons = actions(stats, user);
  const [jobs, found, retrying, dead, ...waiting] = await Promise.all([
    messages.withTasks(name, report.jobs),
    search.found(stats, report, buttons, find),
    ...[messages.retrying, messages.dead, messages.ready, messages.delayed, schedules]
      .map((list) => list(stats, buttons)),
  ]);
  const content = [
    ui.heading(name, state(report), ui.input("find", find, "Find a job, a task or a group"), buttons.ofQueue),
    found,
    verdict(report),
    ui.tiles(
      ["Ready", number(stats.ready)], ["Oldest", oldest(stats)], ["Leased", number(stats.leased)],
      ["Delayed", number(stats.delayed)], ["Dead letters", number(stats.dead)],
      ["Size", bytes(stats.bytes)], ["Consumers", number(stats.consumers)]),
    facts(stats),
    ui.cardIf(report.backlogs.length, "Largest groups", backlogs(report.backlogs.slice(0, messages.PAGE), stats, report, buttons)),
    ui.cardIf(report.batches.length, "Latest batches", batches(report.batches, buttons)),
    evidence(stats, { ...report, jobs }),
    retrying,
    causes(report, buttons),
    dead,
    waiting,
  ];
  return { content };
}
