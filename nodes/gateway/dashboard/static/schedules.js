// A queue's schedules.

import { call } from "./api.js";
import { h } from "./dom.js";
import { escaped, exactly, time } from "./format.js";
import { body, open } from "./messages.js";
import { paged } from "./pages.js";
import * as ui from "./widgets.js";

const PAGE = 10;

/** The browser's time, and that of the schedule's own zone if it differs. */
function nextRun({ next_at, timezone }) {
  let own;
  try {
    own = timezone && time(next_at, timezone);
  } catch {} // The browser does not know the zone.
  return [ui.moment(next_at), own && own !== time(next_at) && h("small", own)];
}

const TONES = { succeeded: "good", failed: "bad", retrying: "warn", removed: "warn" };
const FINISHED = ["succeeded", "acknowledged", "removed"]; // Their messages are gone.

function lastRun({ last_run: run }) {
  if (!run) return "–";
  return [
    time(run.at),
    h("small", ui.badge(run.outcome, TONES[run.outcome]), !FINISHED.includes(run.outcome) && [" ", open(`job ${run.id}`, run)]),
    run.failure && h("small.name", escaped(run.failure)),
  ];
}

const COLUMNS = [
  ui.text("Name", (row) => ui.name(row.name)),
  ui.text("Runs", ({ cron, timezone, every }) =>
    (cron ? [h("code", cron), h("small", timezone)] : h("span.whole", `every ${exactly(every)}`))),
  ui.text("Last run", lastRun),
  ui.figure("Next run", nextRun),
  ui.text("Body", (row) => body({ ...row, body: row.body ?? row.body_base64, binary: row.body == null })),
];

export async function schedules(stats, buttons) {
  if (!stats.schedules) return ui.cardIf(false);
  const page = await paged("schedules", async (after) => {
    const { items, next } = await call("api/queue/schedules", { name: stats.name, after });
    return { items: items.slice(0, PAGE), next: items.length > PAGE ? items[PAGE - 1].name : next };
  });
  const columns = [...COLUMNS, ui.buttons(buttons.ofSchedule)];
  return ui.card("Schedules", ui.table(columns, page.items, page.error ?? "No schedules."), page.pager);
}
