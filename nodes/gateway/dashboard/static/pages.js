// Pages through a list by cursors. A URL parameter holds the cursors of the pages so far.

import { changed, current, rewrite } from "./route.js";
import { turner } from "./widgets.js";

const join = (cursors) => cursors.map((one) => String(one).replaceAll("%", "%25").replaceAll(",", "%2C")).join(",");
const split = (text) => (text ? text.split(",").map((one) => one.replaceAll("%2C", ",").replaceAll("%25", "%")) : []);

/**
 * Read the page that `parameter` names, or the nearest earlier one that still has rows.
 * `read(cursor)` returns {items, next}. The result also has `pager`, and `error` if the read failed.
 */
export async function paged(parameter, read) {
  const asked = current().query[parameter];
  const cursors = split(asked);
  let page = await attempt(read, cursors.at(-1));
  while (cursors.length && !page.items.length && !page.next && !page.error) {
    cursors.pop();
    page = await attempt(read, cursors.at(-1));
  }
  const to = (some) => changed({ [parameter]: join(some) });
  if (asked && asked === current().query[parameter]) rewrite(to(cursors));
  const previous = cursors.length > 0 && (() => to(cursors.slice(0, -1)));
  const next = Boolean(page.next) && (() => to([...cursors, page.next]));
  return { ...page, pager: turner(previous, next) };
}

/** The rest of a view must show even if one list cannot be read. */
function attempt(read, cursor) {
  return read(cursor).catch((error) => {
    if (error.code === "BadRequest") throw error;
    return { items: [], error: `Unknown: ${error.message}.` };
  });
}
