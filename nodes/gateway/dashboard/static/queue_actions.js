// The buttons that change a queue, its messages and its schedules.

import { mayWriteQueue } from "./api.js";
import { escaped, number, plural } from "./format.js";
import { action } from "./widgets.js";

const DESTRUCTIVE = ["purge", "discard", "cancel", "unschedule"];
const FINAL = "This cannot be undone.";
const TOO_LATE = "a worker has it, or it is gone";

const requeued = ({ count }) => `Requeued ${plural(count, "message")}.`;
const deleted = ({ count }) => `Deleted ${plural(count, "dead letter")}.`;

const NAMED_CHARACTERS = 80;

/** Says which job a question is about. */
function described({ id, task, key, body, binary }) {
  const start = binary ? "" : body.slice(0, NAMED_CHARACTERS) + (body.length > NAMED_CHARACTERS ? "…" : "");
  const what = task ? task.call : key ? `key ${key}` : start;
  return what ? `${id} (${escaped(what)})` : id;
}

export function actions({ name, paused, ready, delayed, dead }, user) {
  const denied = !mayWriteQueue(user, name) && `Needs the rule queue:${name}:write`;
  const button = (label, verb, question, done, query) => action(label, {
    path: `api/queue/${verb}`, query: { name, ...query }, question, done, denied,
    danger: DESTRUCTIVE.includes(verb),
  });

  const cancel = (id, which) => button("Cancel job", "cancel", `Cancel job ${which}? ${FINAL}`,
    ({ count }) => (count ? `Cancelled job ${id}.` : `Job ${id} was not cancelled: ${TOO_LATE}.`), { id });
  const runNow = (id, which) => button("Run now", "reschedule", `End the delay of job ${which}?`,
    ({ count }) => (count ? `Job ${id} is ready.` : `Job ${id} was not moved: ${TOO_LATE}.`), { id, delay: 0 });
  const byState = {
    ready: (id, which) => [cancel(id, which)],
    delayed: (id, which) => [runNow(id, which), cancel(id, which)],
    dead: (id, which) => [
      button("Redrive", "redrive", `Requeue message ${which}?`, requeued, { id }),
      button("Delete", "discard", `Delete dead letter ${which}? ${FINAL}`, deleted, { id }),
    ],
  };

  return {
    ofQueue: [
      paused
        ? button("Resume", "resume", `Resume deliveries from “${name}”?`, () => "Resumed.")
        : button("Pause", "pause", `Stop deliveries from “${name}”?`, () => "Paused."),
      button("Purge", "purge",
        `Delete all ready and delayed messages of “${name}” (now ${number(ready + delayed)})? ${FINAL}`,
        ({ count }) => `Deleted ${plural(count, "message")}.`),
      dead > 0 && [
        button("Redrive all", "redrive", `Requeue ${plural(dead, "dead letter")} of “${name}”?`, requeued),
        button("Delete dead letters", "purge",
          `Delete all dead letters of “${name}” (now ${number(dead)})? ${FINAL}`, deleted, { dead: true }),
      ],
    ],
    ofMessage: (job) => byState[job.state]?.(job.id, described(job)),
    ofGroup: ({ name: group, waiting }) => button("Cancel backlog", "cancel",
      `Cancel all waiting jobs of the group “${escaped(group)}” (now ${number(waiting)} ready, and any that are delayed)? `
        + `Running jobs go on. ${FINAL}`,
      ({ count }) => `Cancelled ${plural(count, "job")}.`, { group }),
    ofBatch: ({ name: batch, finished }) => !finished && button("Cancel batch", "cancel",
      `Cancel all parts of the batch “${escaped(batch)}”, also the running ones? ${FINAL}`,
      ({ count }) => `Cancelled ${plural(count, "part")}.`, { batch, running: true }),
    ofCause({ cause, count }) {
      const which = `all dead letters with the cause “${escaped(cause)}” (now ${number(count)})`;
      return [
        button("Redrive these", "redrive", `Requeue ${which}?`, requeued, { cause }),
        button("Delete these", "discard", `Delete ${which}? ${FINAL}`, deleted, { cause }),
      ];
    },
    ofSchedule: ({ name: schedule }) => [
      button("Run once now", "schedule/run", `Put one extra run of “${schedule}”? Its next run stays as it is.`,
        ({ id }) => `Put job ${id}.`, { schedule }),
      button("Delete schedule", "unschedule",
        `Delete the schedule “${schedule}”? A program that declares it creates it again.`,
        (result) => (result.deleted ? "Deleted the schedule." : "The schedule was already gone."), { schedule }),
    ],
  };
}
