// Why a queue grows: the sentence, the rates, and the evidence.

import { h } from "./dom.js";
import { chart } from "./drawings.js";
import { duration, escaped, number } from "./format.js";
import { open } from "./messages.js";
import * as ui from "./widgets.js";

const HISTORY_S = 300;
const SAMPLE_MIN_S = 0.9; // a click also reloads the page
const named = (label, key) => ui.text(label, (row) => ui.name(row[key]));

const WORKERS = [
  named("Name", "name"),
  ui.text("Address", (worker) => worker.address || "–"),
  ui.text("State", ({ consumers, idle }) =>
    (consumers ? ui.badge(idle ? "has room" : "busy") : ui.badge("gone", "bad"))),
  ui.field("Leased", "leased"),
];

const JOBS = [
  ui.text("Id", (job) => [open(job.id, job), job.task && h("pre.call", escaped(job.task.call))]),
  ui.text("Worker", (job) => [ui.name(job.worker), h("small", job.address)]),
  named("Group", "group"),
  ui.field("Deliveries", "deliveries"),
];

const GROUPS = [
  named("Group", "group"),
  ui.text("Blocked by", ({ head, state }) => `message ${head}, ${state}`),
  named("Worker", "worker"),
  ui.field("Message age", "age", duration),
  ui.field("Waiting", "waiting"),
];

const CAUSES = [named("Cause", "cause"), ui.field("Count", "count")];
const OTHER_CAUSES = "other"; // stands for the rare ones together, so it selects nothing

// The browser keeps the history, so that a queue costs nothing while nobody looks at it.
let readings = [];

function rates(stats, series) {
  const at = performance.now() / 1000;
  readings = readings.filter((one) => one.name === stats.name && at - one.at < HISTORY_S);
  if (!readings.length || at - readings.at(-1).at > SAMPLE_MIN_S) readings.push({ ...stats, at });
  return readings.slice(1).map((now, index) => {
    const before = readings[index];
    const rate = (key) => [key, Math.max(0, now[key] - before[key]) / (now.at - before.at)];
    return { age: at - now.at, ...Object.fromEntries(Object.keys(series).map(rate)) };
  });
}

export function verdict({ diagnosis: { state, tone, sentence, next_step } }) {
  return h(`section.card.verdict.${tone}`,
    h("h2", state[0].toUpperCase() + state.slice(1)),
    h("p.name", h("strong", escaped(sentence))),
    h("p", next_step && `Next: ${next_step}`));
}

export function evidence(stats, report) {
  const { workers, more_workers, jobs, groups, outcomes_unknown } = report;
  const series = { put: "In", acked: "Out", ...(!outcomes_unknown && { failed: "Failed" }) };
  const verb = outcomes_unknown ? "Held" : "Running";
  const list = (title, columns, rows) => ui.cardIf(rows.length, title, ui.table(columns, rows));
  return [
    h("div.halves",
      ui.card("Messages per second, since this page opened",
        chart("Rates", rates(stats, series), series)),
      ui.card("Workers", ui.table(WORKERS, workers, "No workers."),
        ui.note(workers.some(({ address }) => !address) && "One with no address may be gone."),
        ui.note(more_workers > 0 && `And ${number(more_workers)} more.`))),
    list("Blocked groups", GROUPS, groups),
    list(`Longest-${verb.toLowerCase()} jobs`, [...JOBS, ui.field(`${verb} for`, "seconds", duration)], jobs),
  ];
}

export function causes({ dead_causes }, buttons) {
  const action = ui.buttons((row) => row.cause !== OTHER_CAUSES && buttons.ofCause(row));
  return ui.cardIf(dead_causes.length, "Dead letters by cause", ui.table([...CAUSES, action], dead_causes));
}
