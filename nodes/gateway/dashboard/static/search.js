// The search on a queue's page, for a job, a task or a group.

import { call } from "./api.js";
import { h } from "./dom.js";
import { backlogs } from "./groups.js";
import { PAGE, read, results } from "./messages.js";
import { scanned } from "./task_scan.js";
import * as ui from "./widgets.js";

const NOTHING = "No job or task has this id or key, and no group has this name. A finished job is gone.";
const GROUP_STATES = ["ready", "delayed", "dead"];

async function readAll(name, queries) {
  const pages = await Promise.all(queries.map((query) => read(name, query)));
  return pages.flatMap((page) => page.items);
}

async function readWhole(name, queries) {
  const jobs = await readAll(name, queries.map((query) => ({ ...query, full: true })));
  return jobs.map((job) => ({ ...job, isWhole: true }));
}

function jobsNamed(name, text) {
  const queries = [{ key: text, started: true }, { key: text, dead: true }];
  if (/^[1-9]\d{0,17}$/.test(text)) queries.unshift({ id: text });
  return readWhole(name, queries);
}

/** A group that has only delayed or dead jobs has no backlog in the listing. */
async function groupNamed(name, group) {
  const [{ groups }, jobs] = await Promise.all([
    call("api/queue/groups", { name, group }),
    readAll(name, GROUP_STATES.map((state) => ({ group, [state]: true }))),
  ]);
  return { jobs, rows: groups.length || !jobs.length ? groups : [{ name: group, waiting: 0, running: 0 }] };
}

/** A pasted text may have spaces around it. */
async function lookUp(name, text) {
  const texts = [...new Set([text, text.trim()])];
  const [named, groups] = await Promise.all(
    [jobsNamed, groupNamed].map((find) => Promise.all(texts.map((one) => find(name, one)))));
  const isMessageId = named.flat().some(({ id }) => id === text.trim());
  const { ids, isWhole } = isMessageId ? { ids: [], isWhole: true } : await scanned(name, text);
  const tasks = await readWhole(name, ids.map((id) => ({ id })));
  const jobs = [...groups.flatMap((one) => one.jobs), ...named.flat(), ...tasks];
  return {
    items: [...new Map(jobs.map((job) => [job.id, job])).values()],
    groups: groups.flatMap((one) => one.rows),
    isSearching: !isWhole,
  };
}

export async function found(stats, report, buttons, text) {
  if (!text.trim()) return ui.cardIf(false);
  const { groups = [], isSearching, ...page } = await lookUp(stats.name, text)
    .catch(({ message }) => ({ items: [], error: `Cannot search: ${message}.` }));
  return h("section.card.found", h("h2", "Search result"),
    groups.length > 0 && [
      backlogs(groups, stats, report, buttons),
      ui.note(`Its first jobs, up to ${PAGE} each of the ready, delayed and dead ones:`),
    ],
    results(page, buttons, isSearching ? "" : groups.length ? "None." : NOTHING),
    ui.note(isSearching && "Reading the queue for a task with this id or key…"));
}
