// The backlogs of a queue's groups.

import { h } from "./dom.js";
import { duration, escaped } from "./format.js";
import { changed } from "./route.js";
import * as ui from "./widgets.js";

/** `diagnosis` says whether the whole queue's rate holds back a group that has no limit of its own. */
export function backlogs(rows, { settings }, { diagnosis }, buttons) {
  function limit(row) {
    const name = row.limit ?? (row.waiting > 0 && diagnosis.state === "rate limit" && "max_rate");
    return name ? h("code", `${name}=${settings[name]}`) : "–";
  }
  const search = ({ name }) =>
    h("a.name", { href: changed({ find: name }), onclick: () => scrollTo(0, 0) }, escaped(name));
  return ui.table([
    ui.text("Group", search),
    ui.field("Ready", "waiting"),
    ui.field("Running", "running"),
    ui.figure("Oldest", (row) => duration(row.waiting ? row.oldest : null)),
    ui.text("Held back by", limit),
    ui.buttons(buttons.ofGroup),
  ], rows);
}
