// The progress of a queue's batches.

import { h } from "./dom.js";
import { number } from "./format.js";
import * as ui from "./widgets.js";

function progress({ total, done, dead, cancelled }) {
  const ended = done + dead + cancelled;
  return [h("progress", { value: total ? ended : 1, max: total || 1 }), ` ${number(ended)} of ${number(total)}`];
}

function state({ total, stored, cancelled, finished }) {
  if (finished) return ui.badge("finished");
  return stored < total && !cancelled ? ui.badge(`${number(stored)} stored`, "warn") : ui.badge("running", "good");
}

export const batches = (rows, buttons) => ui.table([
  ui.text("Batch", (row) => ui.name(row.name)),
  ui.text("State", state),
  ui.text("Ended", progress),
  ui.field("Done", "done"),
  ui.field("Dead", "dead"),
  ui.field("Cancelled", "cancelled"),
  ui.buttons(buttons.ofBatch),
], rows);
