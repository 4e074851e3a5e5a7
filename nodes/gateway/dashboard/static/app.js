// Shows the view that the URL names and keeps it fresh. Also sign-in, theme and shortcuts.
// A view is `async (query, user) => ({content, refresh})`, with `refresh` in seconds.

import { call, token } from "./api.js";
import { cache, caches } from "./caches.js";
import { clients } from "./clients.js";
import { elections, semaphores } from "./coordination.js";
import { $, h, patch } from "./dom.js";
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
let timer, shown, updatedAt;

async function load() {
  clearTimeout(timer);
  const mine = ++latest;
  const { view, query } = current();
  enter(view, query.name);
  let delay = REFRESH_S;
  try {
    if (!VIEWS.has(view)) throw new Error("There is no such view. Choose one above");
    const user = await call("whoami");
    if (mine !== latest) return;
    rememberNodes();
    $("#sign-in").hidden = true;
    $("#sign-out").hidden = !token();
    $("#sign-out").textContent = `Sign out ${user.user}`;
    const { content, refresh = REFRESH_S } = await VIEWS.get(view)(query, user);
    if (mine !== latest) return;
    patch(main, h("main", content));
    updatedAt = new Date().toLocaleTimeString();
    delay = refresh;
    report("");
  } catch (error) {
    if (mine !== latest) return;
    if (error.status === 401) return askForToken();
    if (error.code === "BadRequest") return reportDamagedLink(view);
    report([`${error.message}.`, updatedAt && ` These figures are old, from ${updatedAt}.`,
      error.status === 0 && otherNodes()]);
  }
  timer = setTimeout(() => document.hidden || load(), delay * 1000);
}

function enter(view, name = "") {
  if (shown === `${view}/${name}`) return;
  if (shown) main.focus();
  shown = `${view}/${name}`;
  clear(h("p.empty.loading", "Loading…"));
  document.title = `${name || view || "overview"} · coterie`;
  for (const link of document.querySelectorAll("nav a")) {
    link.setAttribute("aria-current", [`#/${view}`, `#/${view}s`].includes(link.hash) && "page");
  }
}

function clear(...content) {
  updatedAt = null;
  $("dialog").close();
  main.replaceChildren(...content);
}

function report(problem) {
  patch($("#problem"), h("p", problem));
  $("#problem").hidden = !problem;
  $("#updated").textContent = updatedAt ? `Updated ${updatedAt}` : "";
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

addEventListener("hashchange", load);
document.addEventListener("visibilitychange", () => document.hidden || load());
prefersDark.onchange = applyTheme;
applyTheme();
load();
