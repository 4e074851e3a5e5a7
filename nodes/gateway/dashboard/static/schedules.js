// A queue's schedules.

import { call } from "./api.js";
import { h } from "./dom.js";
import { duration } from "./format.js";
import { body } from "./messages.js";
import { paged } from "./pages.js";
import * as ui from "./widgets.js";

const PAGE = 10;

const COLUMNS = [
  ui.text("Name", (row) => ui.name(row.name)),
  ui.text("Runs", ({ cron, timezone, every }) =>
    (cron ? [h("code", cron), h("small", timezone)] : `every ${duration(every)}`)),
  ui.field("Next run", "next_at", ui.moment),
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
