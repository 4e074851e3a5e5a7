// Semaphores and elections.

import { call } from "./api.js";
import { some } from "./format.js";
import * as ui from "./widgets.js";

const view = (title, columns, empty) => async (parameters) => {
  const query = ui.listQuery(parameters, "waiters");
  const page = await call(`api/${title.toLowerCase()}`, query);
  const content = [
    ui.heading(title, ui.input("search", query.search, `Search ${title.toLowerCase()}`)),
    ui.warning(!page.current && "This node has no leader, so these figures may be old."),
    ui.listing([
      ui.text("Name", (row) => ui.name(row.name), "name"),
      ...columns,
      ui.figure("Waiters", (row) => row.waiter_count, "waiters"),
      ui.text("Next in line", (row) => ui.name(some(row.waiters, row.waiter_count))),
    ], page, query, empty, !page.current),
  ];
  return { content, refresh: page.refresh };
};

export const semaphores = view("Semaphores", [
  ui.text("Held by", (row) => ui.name(some(row.holders, row.holder_count))),
  ui.figure("Permits held", (row) => row.held),
  ui.figure("Free", (row) => row.free),
], "No semaphore is in use.");

export const elections = view("Elections", [
  ui.text("Leader", (row) => ui.name(row.leader)),
  ui.text("Value", (row) => ui.name(row.value + (row.binary ? " (base64)" : ""))),
  ui.figure("Fencing token", (row) => row.token || "–"),
], "No election has a candidate.");
