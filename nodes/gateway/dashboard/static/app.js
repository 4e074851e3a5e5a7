// Shows the view that the URL names and keeps it fresh. Also sign-in, theme and shortcuts.
// A view is `async (query, user) => ({content, refresh})`, with `refresh` in seconds.

import { OLD_MS, PATIENCE_MS, call, token } from "./api.js";
import { cache, caches } from "./caches.js";
import { clients } from "./clients.js";
import { elections, semaphores } from "./coordination.js";
import { $, h, patch, setText } from "./dom.js";
import { clock, escaped } from "./format.js";
import { lock, locks } from "./locks.js";
import { otherNodes, rememberNodes } from "./other_nodes.js";
import { overview } from "./overview.js";
import { queue, queues } from "./queues.js";
import { current, url } from "./route.js";
import { topics } from "./topics.js";

const VIEWS = new Map(Object.entries({
  "": overview, locks, lock, queues, queue, caches, cache, clients, topics, semaphores, elections,
}));
const REFRESH_S = 2;
const main = $("main");

let latest = 0; // responses to earlier loads are dropped
let timer, shown, shownHash, updatedAt;

async function load() {
  clearTimeout(timer);
  const mine = ++latest;
  const { view, query } = current();
  enter(view, query.name);
  if (location.hash !== shownHash) markOutdated();
  if (updatedAt) {
    timer = setTimeout(() => $("#problem").hidden && report(["Waiting for the node.", oldFigures()]),
      Math.max(PATIENCE_MS, updatedAt + OLD_MS - Date.now()));
  }
  let delay = REFRESH_S;
  try {
    if (!VIEWS.has(view)) throw new Error("There is no such view. Choose one above");
    const user = await call("whoami");
    if (mine !== latest) return;
    rememberNodes();
    $("#sign-in").hidden = true;
    $("#sign-out").hidden = !token();
    setText("#sign-out", `Sign out ${user.user}`);
    const { content, refresh = REFRESH_S } = await VIEWS.get(view)(query, user);
    if (mine !== latest) return;
    patch(main, h("main", content));
    main.removeAttribute("aria-busy");
    shownHash = location.hash;
    updatedAt = Date.now();
    delay = refresh;
    report("");
  } catch (error) {
    if (mine !== latest) return;
    if (error.status === 401) return askForToken();
    if (error.code === "BadRequest") return reportDamagedLink(view);
    report([`${error.message}.`, oldFigures(), error.status === 0 && otherNodes()]);
  }
  clearTimeout(timer);
  timer = setTimeout(() => document.hidden || load(), delay * 1000);
}

const oldFigures = () => updatedAt && ` These figures are old, from ${clock(updatedAt)}.`;

/** The rows no longer answer what the URL or a field asks, so nobody may act on them. */
function markOutdated() {
  if (!updatedAt) return;
  shownHash = null;
  main.setAttribute("aria-busy", "true");
  for (const button of main.querySelectorAll("td button")) button.disabled = true;
}

function enter(view, name = "") {
  if (shown === `${view}/${name}`) return;
  if (shown) main.focus();
  shown = `${view}/${name}`;
  clear(h("p.empty.loading", "Loading…"));
  document.title = `${escaped(name) || view || "overview"} · coterie`;
  for (const link of document.querySelectorAll("nav a")) {
    link.setAttribute("aria-current", [`#/${view}`, `#/${view}s`].includes(link.hash) && "page");
  }
}

function clear(...content) {
  updatedAt = null;
  $("dialog").close();
  main.removeAttribute("aria-busy");
  main.replaceChildren(...content);
}

function report(problem) {
  patch($("#problem"), h("p", problem));
  $("#problem").hidden = !problem;
  $("#updated").textContent = updatedAt ? `Updated ${clock(updatedAt)}` : "";
  main.classList.toggle("old", Boolean(problem));
}

/** The page builds its requests from the URL, so only a wrong URL makes a wrong request. */
function reportDamagedLink(view) {
  clear();
  const list = VIEWS.has(`${view}s`) ? `${view}s` : view;
  report(["This link is damaged or incomplete. ", h("a", { href: url(list) }, `Go to the ${list}`), "."]);
}

function askForToken() {
  clear();
  report(token() ? "The token was not accepted." : "");
  sessionStorage.removeItem("token");
  $("#sign-out").hidden = true;
  $("#sign-in").hidden = false;
  $("#token").focus();
}

$("#sign-in").onsubmit = (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("#token").value.trim());
  event.target.reset();
  load();
};

$("#sign-out").onclick = () => {
  sessionStorage.removeItem("token");
  askForToken();
  load();
};

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  const theme = localStorage.getItem("theme") ?? (prefersDark.matches ? "dark" : "light");
  document.documentElement.dataset.theme = theme;
  $("#theme").textContent = theme === "dark" ? "Light" : "Dark";
}

$("#theme").onclick = () => {
  localStorage.setItem("theme", document.documentElement.dataset.theme === "dark" ? "light" : "dark");
  applyTheme();
};

addEventListener("keydown", (event) => {
  if (event.key === "Escape" && event.target.matches("main input")) main.focus();
  if (event.target.closest("input, dialog") || event.ctrlKey || event.metaKey || event.altKey) return;
  if (/^[1-8]$/.test(event.key)) $(`nav a:nth-child(${event.key})`).click();
  if (event.key === "/" && $("main input")) {
    event.preventDefault();
    $("main input").focus();
  }
});

// The field reloads the view once the typing pauses.
main.addEventListener("input", () => {
  latest += 1;
  clearTimeout(timer);
  markOutdated();
});

addEventListener("hashchange", load);
document.addEventListener("visibilitychange", () => document.hidden || load());
prefersDark.onchange = applyTheme;
applyTheme();
load();
