"""The rules of jobs, as one would first write them: one dict, searched for everything.

It has no batches, no indexes, no packing and no bounds on an operation's work. `job_rules.py`
compares the real queue with it.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from .....protocols.plugin import Moment
from .....protocols.queue import messages as m
from .....protocols.queue.state.group_paces import FORGET_AFTER_US
from .....protocols.queue.state.pace import SLACK_US, Pace
from .....protocols.queue.state.records import LEASE_BYTES, size
from .....protocols.queue.state.settling import backoff_us

State = Literal["ready", "delayed", "running", "dead"]


@dataclass
class Job:
    """`due_us` ends its lease or delay. Unless it `is_member`, its delay holds up no other job."""

    id: int
    size: int
    priority: int
    group: str
    key: str
    put_us: int
    ttl_us: int
    position: int
    state: State = "ready"
    due_us: int = 0
    given_due_us: int = 0
    is_member: bool = True
    deliveries: int = 0
    is_retried: bool = False
    is_redriven: bool = False
    token: int = 0
    holder: tuple[int, int] = (0, 0)
    has_begun: bool = False
    suspicion: Literal["", "suspect", "spared"] = ""
    mark: Literal["", "replaced", "cancelled"] = ""
    batch: str = ""
    body: bytes = field(default=b"", compare=False)

    def has_expired(self, time_us: int) -> bool:
        return self.ttl_us > 0 and self.put_us + self.ttl_us <= time_us


@dataclass
class Batch:
    """`done` and `dead` count only the parts that are gone, until it is finished."""

    total: int
    then_id: int
    then: m.Row | None
    stored: int = 0
    done: int = 0
    dead: int = 0
    is_stopped: bool = False
    is_finished: bool = False


@dataclass
class JobModel:
    """One queue. `jobs` are in the order of their last change of state.

    `turns` is by group, or by priority for the jobs without a group. `dedup` has the id and the
    time of each `dedup_id`. With a `group_rate`, `planned_ns` has the time for which each group's
    last lease was planned. With `keep_cancelled`, `cancelled` says why each stopped job ended.
    """

    settings: m.QueueSettings
    jobs: dict[int, Job] = field(default_factory=dict)
    turns: dict[str | int, int] = field(default_factory=dict)
    paused: bool = False
    group_concurrency: int = 1
    group_order: bool = True
    pace: Pace | None = field(default=None, compare=False)
    group_rate: str = ""
    planned_ns: dict[str, int] = field(default_factory=dict)
    throttled: dict[str, None] = field(default_factory=dict)
    keep_cancelled: bool = False
    cancelled: dict[int, str] = field(default_factory=dict)
    batches: dict[str, Batch] = field(default_factory=dict)
    dedup: dict[str, tuple[int, int]] = field(default_factory=dict, compare=False)
    counts: Counter[str] = field(default_factory=Counter)
    now: Moment = field(default_factory=Moment, compare=False)

    def apply(self, moment: Moment, operation: Any) -> object:
        """Return what the result says: ids, outcomes or a count. None is a refusal."""
        self.now = moment
        result = OPERATIONS[type(operation)](self, operation)
        for name, batch in sorted(self.batches.items(), key=lambda item: item[1].then_id):
            self._finish_if_ended(name, batch)
        return result

    @property
    def _first_number(self) -> int:
        """The operation's first id, token or position. They are all on one scale."""
        return self.now.number * m.IDS_PER_OPERATION

    def at(self, *states: State) -> list[Job]:
        return [job for job in self.jobs.values() if job.state in states]

    # --- order ---

    @property
    def _is_ordered(self) -> bool:
        return self.group_order and self.group_concurrency == 1

    def _members(self, group: str) -> list[Job]:
        waiting = [job for job in self.at("ready", "delayed") if group and job.group == group]
        members = [job for job in waiting if job.state == "ready" or job.is_member]
        return sorted(members, key=lambda job: (job.position, job.id))

    def _has_free_place(self, group: str) -> bool:
        running = [job for job in self.at("running") if group and job.group == group]
        return len(running) < self.group_concurrency

    def offered(self) -> list[Job]:
        """The jobs that may start unless their group is throttled, by their rank."""
        found = [job for job in self.at("ready") if not job.group]
        for group in filter(self._has_free_place, {job.group: 0 for job in self.at("ready")}):
            line = [job for job in self._members(group) if self._is_ordered or job.state == "ready"]
            found += [job for job in line[:1] if job.state == "ready"]
        return sorted(found, key=lambda job: (-job.priority, self._place(job), job.id))

    def _ranks_as_suspect(self, job: Job) -> bool:
        return bool(job.suspicion) and job.group not in self.throttled

    def _place(self, job: Job) -> int:
        if self._ranks_as_suspect(job):
            return job.token if job.deliveries > 1 and job.token else job.position
        return max(job.position, self.turns.get(job.group, 0))

    def _next(self, client: int) -> tuple[Job | None, bool]:
        """Return a client's next job, and whether that uses up the turn of the ungrouped jobs."""
        has_suspect = any(job.suspicion and job.holder[0] == client for job in self.at("running"))
        offered = [job for job in self.offered() if not (has_suspect and job.suspicion)]
        offered = [job for job in offered if job.group not in self.throttled]
        if not offered or offered[0].group or offered[0].suspicion:
            return next(iter(offered), None), False
        first = offered[0]
        for rival in offered:
            if rival.group and not rival.suspicion and rival.priority == first.priority:
                is_passed = self._place(rival) < self.turns.get(first.priority, 0)
                return (rival, False) if is_passed else (first, True)
        return first, False

    def _set_turn(self, group: str, turn: int) -> None:
        self.turns.pop(group, None)
        if turn and self._members(group):
            self.turns[group] = turn

    # --- changes of state ---

    def _delete(self, job: Job, counted_as: str = "") -> None:
        self.counts.update([counted_as] if counted_as else [])
        self.jobs.pop(job.id, None)
        self._set_turn(job.group, self.turns.get(job.group, 0))

    def _end(self, job: Job, reason: str) -> None:
        """Delete a job that was cancelled or replaced."""
        self._delete(job)
        if self.keep_cancelled:
            self.cancelled = self.cancelled | {job.id: reason}

    def _move(self, job: Job, state: State, due_us: int = 0) -> None:
        self._delete(job)
        job.state, job.due_us = state, due_us
        self.jobs[job.id] = job

    def _wait(self, job: Job, delay_us: int) -> None:
        time_us = self.now.real_time_us
        if delay_us:
            end_us = job.put_us + job.ttl_us if job.ttl_us else time_us + delay_us
            self._move(job, "delayed", min(time_us + delay_us, end_us))
            if job.group and not (job.is_member and self._is_ordered):
                job.is_member, job.position = False, job.id
        elif job.has_expired(time_us):
            self._delete(job, "expired")
        else:
            self._move(job, "ready")

    def _come_due(self, job: Job, earlier: int) -> None:
        self._wait(job, 0)
        if not (job.group and job.is_member and self._is_ordered):
            job.position, job.is_member = self._first_number + earlier, True
        elif job in self.offered():
            self._set_turn(job.group, self._first_number + earlier)

    def _give_back(self, job: Job, delay_us: int = 0, *, keeps_token: bool = False) -> None:
        if not keeps_token:
            job.token, job.holder, job.has_begun = 0, (0, 0), False
        self._wait(job, delay_us)
        if not delay_us:  # Its group has not had its turn.
            self._set_turn(job.group, 0)

    def _bury(self, job: Job, *, keeps_token: bool = False) -> None:
        if not keeps_token:
            job.token, job.holder = 0, (0, 0)
        job.has_begun, job.suspicion = False, ""
        self._move(job, "dead")

    def _begin(self, job: Job) -> None:
        if not job.has_begun:
            self.counts.update(delivered=1, redelivered=job.deliveries > 0)
            job.deliveries, job.has_begun = job.deliveries + 1, True

    # --- puts ---

    def put(self, put: m.Put) -> list[int] | None:
        options = put.row_options() or [m.NO_OPTIONS] * len(put.rows)
        rows = list(zip(range(self._first_number, 1 << 64), put.rows, options, strict=False))
        ids: list[int] = []
        for together in [rows] if put.atomic else [[row] for row in rows]:
            if not self._make_room(together, put.wall_offset_us):
                return None if put.atomic else ids
            ids += [self._store(*row, put.wall_offset_us) for row in together]
        return ids

    def _store(self, number: int, row: m.Row, options: m.RowOptions, offset_us: int) -> int:
        """Return the id for a row, or 0 if its key refuses it."""
        known, since_us = self.dedup.get(row.dedup_id, (0, 0))
        if known and self.now.time_us < since_us + self.settings.dedup_us:
            self.counts["duplicates"] += 1
            return known
        time_us, same = self.now.real_time_us, self._named((), options.key, "")
        unstarted = [job for job in same if not (job.deliveries or job.is_retried or job.token)]
        holders = [job.id for job in unstarted if not (job.is_redriven or job.has_expired(time_us))]
        if holders and options.if_exists == m.RAISE:
            return 0
        if holders and options.if_exists == m.KEEP:
            self.counts["duplicates"] += 1
            number = max(holders)
        else:
            for old in same if options.if_exists == m.REPLACE else ():
                self._stop(old, "replaced")
            job = Job(
                number, size(row), row.priority, row.group, options.key, time_us, row.ttl_us, number
            )
            job.body, delay_us = row.body, row.delay_us
            if delay_us:
                job.given_due_us, job.is_member = row.wall_us + delay_us, not job.group
                delay_us = (
                    max(1, job.given_due_us - offset_us - time_us) if options.is_at else delay_us
                )
            self._wait(job, delay_us)
            self.counts["put_count"] += 1
        if row.dedup_id:
            self.dedup[row.dedup_id] = number, self.now.time_us
        return number

    def _make_room(self, rows: Sequence[tuple[int, m.Row, m.RowOptions]], offset_us: int) -> bool:
        """Try the rows on a copy, and drop the oldest job for as long as they do not fit."""
        while True:
            trial = copy.copy(self)
            trial.jobs = {number: copy.copy(job) for number, job in self.jobs.items()}
            trial.turns, trial.dedup, trial.counts = dict(self.turns), dict(self.dedup), Counter()
            if not all(trial._store(*row, offset_us) for row in rows):
                return False
            after, before = trial.at("ready", "delayed"), self.at("ready", "delayed")
            new = [job for job in after if job.id not in self.jobs]
            if not new or self._fit(after):
                return True
            running = [job.group for job in self.at("running") if job.group]
            pinned = [job for job in self.at("ready") if job.group in running]
            gone = [job for job in before if job.id not in trial.jobs]
            may_drop = self._fit(new) and self._fit(pinned + new, less=gone)
            oldest = self._by_age() or self.at("delayed")
            if not (self.settings.on_full == m.DROP_OLDEST and may_drop and oldest):
                return False
            self._delete(oldest[0], "dropped")

    def _fit(self, jobs: Sequence[Job], less: Sequence[Job] = ()) -> bool:
        count = len(jobs) - len(less)
        total = sum(job.size for job in jobs) - sum(job.size for job in less)
        return not (0 < self.settings.max_length < count or 0 < self.settings.max_bytes < total)

    def _by_age(self) -> list[Job]:
        """The offered jobs, the oldest first. Of the suspects, only the next one counts."""
        suspects = list(filter(self._ranks_as_suspect, self.offered()))
        found = [job for job in self.offered() if job not in suspects[1:]]
        return sorted(
            found, key=lambda job: (job.id if job in suspects else self._place(job), job.id)
        )

    # --- batches ---

    def open_batch(self, opening: m.OpenBatch) -> int:
        new = Batch(opening.total, self._first_number, opening.then)
        return self.batches.setdefault(opening.name, new).total

    def put_parts(self, put: m.Put) -> list[int] | None:
        batch = self.batches.get(put.batch)
        if batch is None or batch.is_stopped or put.first_part != batch.stored:
            return []
        if batch.stored + len(put.rows) > batch.total:
            return []
        for number in (ids := self.put(put)) or ():
            self.jobs[number].batch = put.batch
            batch.stored += 1
        return ids

    def _finish_if_ended(self, name: str, batch: Batch) -> None:
        parts = [job for job in self.jobs.values() if job.batch == name]
        is_complete = batch.stored == batch.total or batch.is_stopped
        if not is_complete or any(job.state != "dead" for job in parts):
            return
        for job in parts:
            job.batch, batch.dead = "", batch.dead + 1
        if (row := batch.then) is not None:
            total = size(row) + len(m.BATCH_HEADER + name)
            last = self._first_number + m.IDS_PER_OPERATION - 1
            job = Job(
                batch.then_id, total, row.priority, row.group, "", self.now.real_time_us, 0, last
            )
            job.body = row.body
            self._wait(job, 0)
            self.counts["put_count"] += 1
        batch.then, batch.is_finished = None, True

    # --- workers ---

    def lease(self, lease: m.Lease) -> int:
        count = min(lease.count, self.pace.allowed(self.now.time_us)) if self.pace else lease.count
        given = total = 0
        while given < count and total < LEASE_BYTES and not self.paused:
            job, uses_turn = self._next(lease.client)
            if job is None:
                break
            if job.has_expired(self.now.real_time_us):
                self._delete(job, "expired")
                continue
            job.token, job.holder = self._first_number + given, (lease.client, lease.consumer)
            job.has_begun = False
            if lease.begun:
                self._begin(job)
            job.suspicion = "suspect" if job.suspicion else ""
            self._move(job, "running", self.now.time_us + self.settings.visibility_us)
            self._set_turn(job.group, job.token)
            if uses_turn:
                self.turns[job.priority] = job.token
            if job.group and self.group_rate:
                self._count_start(job.group)
            given, total = given + 1, total + job.size
        if self.pace and given:
            self.pace.on_leased(self.now.time_us, given)
        return given

    def next_start_us(self, group: str) -> int:
        """When the rate plans the group's next lease. It may come `SLACK_US` early."""
        interval_ns = Pace(self.group_rate).interval_ns if self.group_rate else 0
        return (self.planned_ns[group] + interval_ns) // 1_000

    def _count_start(self, group: str) -> None:
        time_ns, last_ns = self.now.time_us * 1_000, self.planned_ns.get(group)
        next_ns = 0 if last_ns is None else last_ns + Pace(self.group_rate).interval_ns
        self.planned_ns[group] = max(next_ns, time_ns)
        if self.next_start_us(group) >= self.now.time_us + SLACK_US:
            self.throttled[group] = None

    def _resume_groups(self) -> None:
        for group in list(self.planned_ns):
            if self.next_start_us(group) < self.now.time_us + SLACK_US:
                self.throttled.pop(group, None)
            if self.next_start_us(group) + FORGET_AFTER_US <= self.now.time_us:
                del self.planned_ns[group]

    def _leased_with(self, number: int, token: int) -> Job | None:
        """An expired lease stays valid until the job is leased again."""
        job = self.jobs.get(number)
        return job if job is not None and token and job.token == token else None

    def settle(self, settle: m.Settle) -> list[int]:
        return [m.DONE if self._settle(row) else m.STALE for row in settle.rows]

    def _settle(self, row: m.Settlement) -> bool:
        job = self._leased_with(row.id, row.token)
        if job is None or (job.state == "dead" and row.verb not in (m.ACK, m.REJECTED)):
            return False
        is_running = job.state == "running"
        if row.verb in (m.BEGIN, m.EXTEND):
            if not (is_running or self._has_free_place(job.group)):
                return False
            if row.verb == m.EXTEND:
                self._move(job, "running", self.now.time_us + row.argument_us)
            elif not (is_running and job.has_begun):
                self._begin(job)
                self._move(job, "running", self.now.time_us + self.settings.visibility_us)
        elif row.verb == m.ACK:
            self._delete(job, "acked")
            if job.batch:
                self.batches[job.batch].done += 1
        elif job.mark:
            self._end(job, job.mark)
        elif row.verb == m.RELEASE:
            job.deliveries -= job.has_begun
            self._give_back(job, row.argument_us)
        elif row.verb == m.REJECTED or (is_running and self._is_worn_out(job)):
            self._bury(job)
        else:
            job.suspicion = "suspect" if job.suspicion == "spared" else ""
            self._give_back(job, row.argument_us)
        return True

    def _is_worn_out(self, job: Job) -> bool:
        return job.has_begun and job.deliveries >= self.settings.max_deliveries

    def retry(self, retry: m.Retry) -> list[int]:
        job = self._leased_with(retry.id, retry.token)
        if job is None or job.state == "dead":
            return [m.STALE]
        if job.mark:
            self._end(job, job.mark)
        else:
            self._delete(job)
            self._begin(job)
            job.body, job.size, job.given_due_us = (
                retry.row.body,
                size(retry.row),
                retry.given_due_us,
            )
            job.is_retried, job.is_redriven = (
                job.is_retried or job.is_redriven or retry.has_run,
                False,
            )
            job.deliveries, job.suspicion = job.deliveries - job.has_begun, ""
            self._give_back(job, retry.row.delay_us)
        return [m.DONE]

    def recall(self, recall: m.Recall) -> int:
        own = [job for job in self.at("running") if job.holder == (recall.client, recall.consumer)]
        prefetched = [job for job in own if not job.has_begun and job.token <= recall.up_to]
        for job in prefetched:
            self._end(job, job.mark) if job.mark else self._give_back(job)
        return len(prefetched)

    # --- time ---

    def deadline_us(self, job: Job) -> int:
        return job.ttl_us and job.put_us + job.ttl_us if job.state == "ready" else job.due_us

    def expire(self, expire: m.Expire) -> int:
        count = 0
        for _, number, deadline_us in expire.rows:
            if not number:
                self._resume_groups()
            elif (job := self.jobs.get(number)) is None or self.deadline_us(job) != deadline_us:
                continue
            elif job.state == "delayed":
                self._come_due(job, count)
            elif job.mark:
                self._end(job, job.mark)
            elif job.state == "ready":
                self._delete(job, "expired")
            else:
                self._lose_lease(job)
            count += 1
        return count

    def _lose_lease(self, job: Job) -> None:
        most = self.settings.max_deliveries
        is_spared = job.deliveries > most and job.suspicion != "suspect"
        if self._is_worn_out(job) and not is_spared:
            self._bury(job, keeps_token=True)
        elif job.has_begun and job.deliveries >= min(2, most - 1):
            job.suspicion = "spared" if is_spared else "suspect"
            draw = job.token + job.due_us
            self._give_back(job, backoff_us(job.deliveries, draw, self.settings), keeps_token=True)
        else:
            self._give_back(job, keeps_token=True)

    # --- operators ---

    def _named(self, ids: Iterable[int], key: str, group: str) -> list[Job]:
        live = self.at("ready", "delayed", "running")
        found = [
            job.id for job in live if (key and job.key == key) or (group and job.group == group)
        ]
        named = filter(None, map(self.jobs.get, dict.fromkeys([*sorted(found), *ids])))
        return [job for job in named if job.state != "dead"]

    def _stop(self, job: Job, mark: Literal["replaced", "cancelled"]) -> None:
        if job.state != "running":
            self._end(job, mark)
        elif job.mark != "cancelled":
            job.mark = mark

    def cancel(self, cancel: m.CancelMessages) -> int:
        parts = [job.id for job in self.jobs.values() if cancel.batch and job.batch == cancel.batch]
        unstored, batch = 0, self.batches.get(cancel.batch)
        if batch is not None and batch.stored < batch.total and not batch.is_stopped:
            unstored, batch.is_stopped = batch.total - batch.stored, True
        named = self._named([*parts, *cancel.ids], cancel.key, cancel.group)
        stopped = [job for job in named if job.state != "running" or cancel.running]
        stopped = [job for job in stopped if job.mark != "cancelled"]
        for job in stopped:
            self._stop(job, "cancelled")
        return len(stopped) + unstored

    def reschedule(self, move: m.RescheduleMessages) -> int:
        time_us, offset_us = self.now.real_time_us, move.wall_offset_us
        delay_us = max(0, move.at_us - offset_us - time_us) if move.at_us else move.delay_us
        waiting = [
            job for job in self._named(move.ids, move.key, move.group) if job.state != "running"
        ]
        moved = [job for job in waiting if not job.has_expired(time_us + delay_us)]
        for earlier, job in enumerate(moved):
            if delay_us or job.state == "delayed":
                job.given_due_us = move.at_us or (offset_us and offset_us + time_us + delay_us)
                self._give_back(job, delay_us) if delay_us else self._come_due(job, earlier)
        return len(moved)

    def _dead(self, ids: Sequence[int]) -> list[Job]:
        return [job for job in self.at("dead") if job.id in ids]

    def redrive(self, redrive: m.Redrive) -> int:
        dead = self._dead(redrive.ids or [number for number in self.jobs if number > redrive.above])
        for job in dead:
            job.put_us, job.deliveries, job.token, job.holder = self.now.real_time_us, 0, 0, (0, 0)
            job.is_retried, job.is_redriven = False, True
            self._move(job, "ready")
        return len(dead)

    def discard(self, discard: m.Discard) -> int:
        for job in (dead := self._dead(discard.ids)):
            if job.batch:
                self.batches[job.batch].dead += 1
        return self._delete_all(dead)

    def purge(self, purge: m.Purge) -> int:
        if purge.dead:
            return self.discard(m.Discard("", tuple(self.jobs)))
        self.turns.clear()
        self.cancelled = {}
        return self._delete_all(self.at("ready", "delayed"))

    def _delete_all(self, jobs: list[Job]) -> int:
        for job in jobs:
            self._delete(job)
        return len(jobs)


OPERATIONS: dict[type[Any], Any] = {
    m.Put: lambda model, put: model.put_parts(put) if put.batch else model.put(put),
    m.OpenBatch: JobModel.open_batch,
    m.Lease: JobModel.lease,
    m.Settle: JobModel.settle,
    m.SettleOwn: JobModel.settle,
    m.SettleNamed: JobModel.settle,
    m.Retry: JobModel.retry,
    m.Recall: JobModel.recall,
    m.Expire: JobModel.expire,
    m.CancelMessages: JobModel.cancel,
    m.RescheduleMessages: JobModel.reschedule,
    m.Redrive: JobModel.redrive,
    m.Discard: JobModel.discard,
    m.Purge: JobModel.purge,
}
