"""Checks each operation on a short queue against `job_model.py`.

The real queue is translated into a model before the operation and after it. So a check can begin in
any state, such as one that an older cluster version has left.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from .....protocols import features
from .....protocols.plugin import Failure, Moment, Plugin, Result
from .....protocols.queue import messages as m
from .....protocols.queue.plugin import QueuePlugin
from .....protocols.queue.state.job_batches import JobBatch
from .....protocols.queue.state.queue import Queue
from .....protocols.queue.state.records import FIRST_PRIORITY, Record, size
from .....protocols.queue.state.table import QueueTable
from ..violation import Violation
from .base import Checker
from .job_model import OPERATIONS, Batch, Job, JobModel, State

JOBS_MAX = 60
"""The model takes quadratic time."""

COUNTS = ("put_count", "delivered", "redelivered", "acked", "dropped", "expired", "duplicates")


def model_of(queue: Queue) -> JobModel:
    store = queue.store
    fresh = (Record(message, row, at_us) for message, at_us, row in store.fresh)
    states: dict[State, Any] = {
        "ready": [*fresh, *store.waiting.values()],
        "delayed": store.delayed.values(),
        "running": store.leased.values(),
        "dead": store.dead.values(),
    }
    turns: dict[str | int, int] = {
        name: turn for name, turn in store.groups.capture_turns() if turn
    }
    turns |= {FIRST_PRIORITY - level: turn for level, turn in store.turns.items()}
    return JobModel(
        queue.settings,
        {one.id: _job(queue, one, state) for state, records in states.items() for one in records},
        turns,
        queue.paused,
        store.group_concurrency,
        store.group_order,
        copy.copy(queue.pace),
        store.paces.rate,
        {name: paced.planned_ns for name, paced in store.paces.groups.items()},
        dict(store.paces.throttled),
        store.keeps_cancelled,
        {one.id: one.reason for one in store.cancelled.values()},
        {batch.name: _batch(queue, batch) for batch in store.batches},
        {entry.dedup_id: (entry.id, entry.at_us) for entry in queue.dedup.entries},
        Counter({name: getattr(queue, name) for name in COUNTS}),
    )


def _batch(queue: Queue, batch: JobBatch) -> Batch:
    store = queue.store
    dead = batch.dead - store.batches.parts_among(store.dead).get(batch.name, 0)
    counts = batch.stored, batch.done, dead, batch.is_stopped, batch.is_finished
    return Batch(batch.total, batch.then_id, batch.then, *counts)


def _job(queue: Queue, record: Record, state: State) -> Job:
    row, is_cancelled = record.row, queue.store.marked.get(record.id)
    return Job(
        record.id,
        size(row),
        row.priority,
        row.group,
        queue.store.key_of(record.id),
        record.at_us,
        row.ttl_us,
        record.position,
        state,
        record.due_us if state in ("delayed", "running") else 0,
        record.given_due_us,
        not record.is_apart,
        record.deliveries,
        record.is_retried,
        record.is_redriven,
        record.token,
        (record.client, record.consumer) if record.token else (0, 0),
        record.begun,
        ("", "suspect", "spared")[record.suspicion],
        "" if is_cancelled is None else "cancelled" if is_cancelled else "replaced",
        next(iter(queue.store.batches.parts_among([record.id])), ""),
    )


def essence(result: Any) -> object:
    """What `JobModel.apply` returns for this result."""
    if type(result) is Failure:
        return None
    if type(result) is m.BatchOpened:
        return result.total
    if type(result) is m.Stored:
        return list(result.ids)
    return list(result.outcomes) if type(result) is m.Settled else result.count


def difference(expected: JobModel, found: JobModel) -> str:
    """Describe the first difference, or return ""."""
    for number in sorted({*expected.jobs, *found.jobs}):
        if expected.jobs.get(number) != found.jobs.get(number):
            return f"the model has {expected.jobs.get(number)}, the queue {found.jobs.get(number)}"
    if expected.turns != found.turns:
        return f"the model has the turns {expected.turns}, the queue {found.turns}"
    if expected.counts != found.counts:
        return f"the model counts {expected.counts}, the queue {found.counts}"
    if expected.batches != found.batches:
        return f"the model has {expected.batches}, the queue {found.batches}"
    if expected.cancelled != found.cancelled:
        return f"the model keeps {expected.cancelled}, the queue {found.cancelled}"
    return "" if expected == found else "their settings or their groups' paces differ"


class JobRules(Checker):
    """It raises only in `verify`, because an exception in `apply` would just stop the plugin."""

    def __init__(self, reach: Callable[[str], None]) -> None:
        self._faults: list[str] = []
        self._reach = reach
        self._checked: dict[int, int] = {}
        """By partition: the last operation that any replica has applied."""

    def verify(self) -> None:
        for fault in self._faults:
            raise Violation(f"the job model differs at {fault}")

    def watch(self, plugins: Sequence[Plugin]) -> None:
        """Check the tables that a node's queue plugin will make."""

        def machine(plugin: QueuePlugin, group: int) -> QueueTable | None:
            if (table := QueuePlugin.machine(plugin, group)) is not None:
                self._watch(group, table)
            return table

        for plugin in plugins:
            if isinstance(plugin, QueuePlugin):
                plugin.machine = partial(machine, plugin)  # type: ignore[method-assign]

    def _watch(self, group: int, table: QueueTable) -> None:
        apply = table.apply

        def checked(moment: Moment, operation: Any) -> Result:
            if moment.number <= self._checked.get(group, 0):
                return apply(moment, operation)
            self._checked[group] = moment.number
            if (queue := _modelled_queue(table, moment, operation)) is None:
                return apply(moment, operation)
            model, result = model_of(queue), apply(moment, operation)
            self._compare(queue, model, moment, operation, result)
            return result

        table.apply = checked  # type: ignore[method-assign]

    def _compare(
        self, queue: Queue, model: JobModel, moment: Moment, operation: Any, result: Result
    ) -> None:
        expected = model.apply(moment, operation)
        fault = difference(model, model_of(queue))
        if expected != essence(result):
            fault = f"the model returns {expected}, the queue {result}"
        if fault:
            self._faults.append(f"operation {moment.number}, {operation!r:.300}: {fault}")
        self._reach("job_modelled")
        if queue.store.marked:
            self._reach("job_marked")
        if queue.store.batches.finished:
            self._reach("batch_finished")
        if queue.store.throttled_heads:
            self._reach("group_throttled")


def _modelled_queue(table: QueueTable, moment: Moment, operation: Any) -> Queue | None:
    """The operation's queue, unless the outcome depends on what the model leaves out."""
    if type(operation) not in OPERATIONS or not moment.supports(features.WHOLE_JOBS):
        return None
    is_expiry = type(operation) is m.Expire
    names = {row[0] for row in operation.rows} if is_expiry else {operation.queue}
    queue = table.queues.get(names.pop()) if len(names) == 1 else None
    if queue is None or queue.store.count > JOBS_MAX or table.shared.unreadable:
        return None
    if type(operation) is m.Put:
        is_held_back = (
            operation.leaves or operation.leaves_bytes or operation.expects & ~queue.declared
        )
        return None if is_held_back or len(operation.rows) > JOBS_MAX else queue
    is_rationed = type(operation) is m.Lease and operation.no_fresh
    is_later_step = getattr(operation, "last", 0)
    return None if is_rationed or is_later_step or (is_expiry and queue.store.dead_timer) else queue
