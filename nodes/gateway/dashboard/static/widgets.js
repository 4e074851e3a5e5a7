// The parts that views share: cards, tables, paging and confirmed actions.

import { call } from "./api.js";
import { $, h, setText } from "./dom.js";
import { clock, duration, escaped, number, time } from "./format.js";
import { changed, reload, rewrite, url } from "./route.js";

export const UNKNOWN = "Unknown: this node has no current view of the whole cluster.";

export const card = (title, ...content) => h("section.card", h("h2", title), content);
/** A hidden card keeps its place, so that a refresh does not move the focus in later ones. */
export const cardIf = (shown, title, ...content) =>
  (shown ? card(title, content) : h("section", { hidden: true }));
export const badge = (text, tone = "") => h(`span.badge.${tone}`, text);
export const note = (text) => h("p.muted", text);
export const warning = (text) => h("p.notice", text); // hidden while empty
/** For a result of `callBriefly`. */
export const ifOld = ({ oldSince }) => warning(oldSince && `These figures are old, from ${clock(oldSince)}.`);
export const name = (text) => h("span.name", escaped(text || "–"));
export const link = (view, name) => h("a.name", { href: url(view, { name }) }, name);

/** A Unix time that lies ahead, and how far. */
export function moment(at) {
  const left = at - Date.now() / 1000;
  return [time(at), at && h("small", left < 1 ? "now" : `in ${duration(left)}`)];
}

export const heading = (title, ...rest) =>
  h("div.heading", h("h1.name", title), h("div.actions", rest));

/** Each tile is [label, value, optional URL]. */
export function tiles(...items) {
  const tile = ([label, value, href]) =>
    h(href ? "a.card" : "div.card", { href }, h("span.muted", label), h("strong", value));
  return h("div.tiles", items.map(tile));
}

// Table columns. `sort` is the server's name for the column.
export const text = (label, cell, sort) => ({ label, cell, sort, style: "" });
export const figure = (label, cell, sort) => ({ label, cell, sort, style: "figure" });
export const field = (label, key, format = number) => figure(label, (row) => format(row[key]), key);
export const buttons = (cell) => figure("Action", (row) => h("div.actions", cell(row)));

/** With a `query`, the headers sort. */
export function table(columns, rows, empty, query) {
  if (!rows.length) return h("p.empty", empty);
  const cells = (row) =>
    columns.map(({ label, cell, style }) => h(`td.${style}`, { "data-label": label }, cell(row)));
  return h("div.scroll", h("table",
    h("thead", h("tr", columns.map((column) => header(column, query)))),
    h("tbody", rows.map((row) => h("tr", cells(row))))));
}

function header({ label, sort, style }, query) {
  if (!query || !sort) return h(`th.${style}`, label);
  const active = query.sort === sort;
  const order = (active ? query.order === "desc" : sort === "name") ? "asc" : "desc";
  return h(`th.${style}`, { "aria-sort": active && `${query.order}ending` },
    h("a", { href: changed({ sort, order, offset: 0 }) }, label));
}

/** `previous` and `next` each return a URL, or are false if there is no such page. */
export function turner(previous, next, label) {
  const go = (name, to) => h("button", { disabled: !to, onclick: () => location.assign(to()) }, name);
  return h("div.actions.pager", h("span.muted", label),
    (previous || next) && [go("Previous", previous), go("Next", next)]);
}

export function pager({ offset, limit }, more, label) {
  const start = Number(offset);
  const at = (to) => () => changed({ offset: Math.max(0, to) });
  return turner(start > 0 && at(start - limit), more && at(start + limit), label);
}

/** The parameters of a listing, from those in the URL. */
export function listQuery({ search = "", sort, order = "desc", offset = 0 }, defaultSort) {
  return { search, sort: sort ?? defaultSort, order, offset, limit: 25 };
}

/** What an `incomplete` listing lacks may exist all the same. */
export function listing(columns, { items, total }, query, empty, incomplete) {
  const end = Number(query.offset) + items.length;
  const range = `${number(end - items.length + 1)}–${number(end)} of ${number(total)}`;
  const none = incomplete ? UNKNOWN : query.search ? "No name matches." : empty;
  const nothing = total ? "This page is past the end." : none;
  return h("section.card.listing",
    table(columns, items, nothing, query), pager(query, end < total, items.length > 0 && range));
}

let typing;

// A field keeps its text while it has the focus, so Back and Forward take the focus away.
addEventListener("popstate", () => {
  clearTimeout(typing);
  if (document.activeElement.matches("main input")) $("main").focus({ preventScroll: true });
});

/** A text field that is bound to a URL parameter. */
export function input(parameter, value, label) {
  const oninput = ({ target }) => {
    clearTimeout(typing);
    typing = setTimeout(() => {
      if (!target.isConnected) return;
      rewrite(changed({ [parameter]: target.value, offset: 0 }));
      reload();
    }, 200);
  };
  return h("input", { type: "search", value, placeholder: label, "aria-label": label, oninput });
}

function confirmed(label, question) {
  const dialog = $("dialog");
  setText("#question", question);
  $("#confirm").textContent = label;
  $("#confirm").onclick = () => dialog.close("yes");
  $("#cancel").onclick = () => dialog.close();
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue === "yes")));
}

let fading;

/** A button that asks `question` and then posts. `denied` says why it is disabled. */
export function action(label, { path, query, question, done, denied, danger }) {
  async function onclick() {
    if (!(await confirmed(label, question))) return;
    const failed = ({ status, message }) =>
      `${label} ${status && status < 500 ? "failed" : "may not have happened"}: ${message}`;
    setText("#outcome", await call(path, query, "POST").then(done, failed));
    clearTimeout(fading);
    fading = setTimeout(() => $("#outcome").replaceChildren(), 10000);
    reload();
  }
  const attributes = { onclick, disabled: Boolean(denied), title: denied };
  return h(danger ? "button.danger" : "button", attributes, label);
}
