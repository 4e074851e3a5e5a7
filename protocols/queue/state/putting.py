"""Stores the rows of a put. A refused row is not stored, and replaces nothing.

A key changes nothing in how its message is stored, so keyed rows share batches like any others.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

import msgspec

from ... import features
from ...errors import Code
from ...plugin import Failure, Moment, Result
from ..bounds import DELAY_MAX_US
from ..messages import (
    ADD,
    DROP_OLDEST,
    IDS_PER_OPERATION,
    NO_OPTIONS,
    RAISE,
    REPLACE,
    Put,
    Row,
    RowOptions,
    Stored,
)
from . import edits
from .cancelled import REPLACED
from .overflow import REPEAT, Overflow
from .queue import TOO_LARGE, Queue
from .records import BULK_MIN, STEP, Batch, DedupEntry, Record, SealedRow, size
from .requeueing import delay, end_of_delay

_SEALED_COST = 4
"""Cutting a message out of its batch takes about this many times as long if that is sealed."""


class _Run(msgspec.Struct):
    """Consecutive rows being collected into one batch."""

    first: int = 0
    rows: list[Row] = []
    total: int = 0

    def accepts(self, message: int, row: Row) -> bool:
        return (
            message == self.first + len(self.rows)
            and row.priority == self.rows[0].priority
            and not _needs_record(row)
        )

    def add(self, message: int, row: Row) -> None:
        if not self.rows:
            self.first = message
        self.rows.append(row)
        self.total += size(row)


def put(queue: Queue, moment: Moment, operation: Put) -> Result:
    rows, first = operation.rows, moment.number * IDS_PER_OPERATION
    if not rows:
        return Stored(())
    if queue.dedup.entries:
        queue.dedup.expire(moment.time_us, queue.settings.dedup_us)
    overflow = Overflow(queue, moment, operation, drops=STEP + len(rows))
    options, total = operation.row_options(), _batch_size(rows)
    is_batch = total is not None and not overflow.refusal(len(rows), total)
    if is_batch and (not options or _add_new_keys(queue, first, options)):
        _put_fresh(queue, first, rows, moment, total or 0)
        return Stored(tuple(range(first, first + len(rows))))
    if len(rows) >= BULK_MIN and not options and _are_only_delayed(rows):
        total = sum(map(size, rows))
        if not overflow.refusal(len(rows), total):
            _put_all_delayed(queue, first, rows, moment, total)
            return Stored(tuple(range(first, first + len(rows))))
    return _RowByRow(queue, moment, operation, overflow).put(options)


def _add_new_keys(queue: Queue, first: int, options: Sequence[RowOptions]) -> bool:
    """Add the rows' keys if no two messages then share one, so that `if_exists` has no effect."""
    keys = {one.key: message for message, one in enumerate(options, first) if one.key}
    are_distinct = len(keys) == sum([bool(one.key) for one in options])
    return are_distinct and queue.store.own_names().add_new_keys(keys)


def put_record(queue: Queue, message: int, row: Row, moment: Moment, delay_us: int) -> None:
    """Store a message with a record of its own, whatever the queue's limits are."""
    store, record = queue.store, Record(message, row, moment.real_time_us)
    queue.put_count += 1
    store.add(record)
    if not delay_us:
        store.put_waiting(record)
        return
    if moment.supports(features.WHOLE_JOBS):
        given_us, is_apart = row.wall_us + row.delay_us, bool(row.group)
        record = Record(message, row, record.at_us, given_due_us=given_us, is_apart=is_apart)
    delay(store, record, moment, delay_us)


class _RowByRow:
    """Applies one put whose rows cannot be stored together."""

    def __init__(self, queue: Queue, moment: Moment, operation: Put, overflow: Overflow) -> None:
        self._queue = queue
        self._moment = moment
        self._operation = operation
        self._overflow = overflow
        self._run = _Run()
        self._replaced: dict[str, int] = {}
        """By key: the last row that has replaced all before it."""

    def put(self, options: Sequence[RowOptions]) -> Result:
        operation, settings = self._operation, self._queue.settings
        rows = list(zip(operation.rows, options or [NO_OPTIONS] * len(operation.rows), strict=True))
        if options and self._prepare_to_replace(rows):
            return REPEAT
        is_limited = bool(settings.max_length or settings.max_bytes)
        if operation.atomic:
            may_fail = is_limited or any(one.if_exists == RAISE for one in options)
            if may_fail and (refused := self._admit(rows)):
                return refused
        elif settings.on_full == DROP_OLDEST and not options:
            # Drop in bulk what the rows would drop one by one. They are sure to, if all of them
            # are new and fit together.
            new = _Growth.of(self._queue, self._moment, rows)
            if new.count == len(rows) and self._overflow.fits_after_dropping(new.count, new.total):
                self._overflow.make_room(new.count, new.total, ready=True)
        ids, refused = self._place(rows, needs_room=is_limited and not operation.atomic)
        self._end_run()
        return Stored(tuple(ids), refused)

    def _prepare_to_replace(self, rows: Sequence[tuple[Row, RowOptions]]) -> bool:
        """Do a part of the work, if the messages to replace are too many for one operation."""
        store = self._queue.store
        if store.names.keys.count <= edits.SELECTED_MAX:
            return False
        keys = dict.fromkeys([own.key for row, own in rows if self._will_replace(row, own)])
        named = (message for key in keys for message in store.names.oldest_first(key))
        most = STEP + len(rows)
        waiting = list(islice((one for one in named if one not in store.leased), most + 1))
        if len(waiting) > most:
            edits.delete(store, waiting[: edits.SELECTED_MAX], REPLACED)
            return True
        left = STEP
        for message in waiting:
            if message not in store.waiting and message not in store.delayed:
                if left <= 0:
                    return True
                record = store.give_record(message)  # It waits in the same place as before.
                left -= _SEALED_COST if record and type(record.row) is SealedRow else 1
        return False

    def _will_replace(self, row: Row, options: RowOptions) -> bool:
        queue = self._queue
        if options.if_exists != REPLACE or queue.refusal(1, size(row)) is TOO_LARGE:
            return False
        return not queue.dedup.find(row.dedup_id, self._moment.time_us, queue.settings.dedup_us)

    def _admit(self, rows: Sequence[tuple[Row, RowOptions]]) -> Failure | None:
        """Make room for all of the rows, or return why they are refused."""
        overflow = self._overflow
        while True:
            new, drops_left = _Growth.of(self._queue, self._moment, rows), overflow.drops_left
            if new.failure or not new.count:
                return new.failure
            if new.replaced and overflow.refusal(new.count, new.total) is TOO_LARGE:
                return TOO_LARGE
            refused = overflow.make_room(new.count - new.replaced, new.total - new.replaced_total)
            if refused or overflow.drops_left == drops_left:
                return refused
            # A dropped message may be one that a row would have kept or replaced.

    def _place(
        self, rows: Sequence[tuple[Row, RowOptions]], *, needs_room: bool
    ) -> tuple[list[int], Failure | None]:
        """Store rows until one is refused. Return the ids and the reason for stopping early."""
        queue, moment = self._queue, self._moment
        store, window_us, ids = queue.store, queue.settings.dedup_us, list[int]()
        for message, (row, options) in enumerate(rows, moment.number * IDS_PER_OPERATION):
            if row.dedup_id and (
                known := queue.dedup.find(row.dedup_id, moment.time_us, window_us)
            ):
                queue.duplicates += 1
                ids.append(known.id)
                continue
            key, if_exists = options.key, options.if_exists
            others = bool(key) and if_exists != ADD and store.names.may_have_key(key)
            holder = edits.holder_of(store, key, moment) if others and if_exists != REPLACE else 0
            if holder and if_exists == RAISE:
                return ids, _exists(holder)
            if holder:
                queue.duplicates += 1
            elif refused := self._store(message, row, options, others, needs_room):
                return ids, refused
            if row.dedup_id:
                entry = DedupEntry(row.dedup_id, holder or message, moment.time_us)
                queue.dedup.add(entry, window_us)
            ids.append(holder or message)
        return ids, None

    def _store(
        self, message: int, row: Row, options: RowOptions, others: bool, needs_room: bool
    ) -> Failure | None:
        """`others` is set if other messages may have the row's key."""
        queue, run, replaces = self._queue, self._run, others and options.if_exists == REPLACE
        if run.rows and (replaces or not run.accepts(message, row)):
            self._end_run()
        if needs_room:
            refused = self._admit([(row, options)]) if replaces else self._make_room_beside_run(row)
            if refused is not None:
                return refused
        if replaces:
            edits.supersede(queue.store, options.key, self._replaced.get(options.key, 0))
            self._replaced[options.key] = message
        if options.key:
            queue.store.own_names().add_key(message, options.key)
        if _needs_record(row):
            put_record(queue, message, row, self._moment, self._delay_us(row, options))
        else:
            run.add(message, row)
        return None

    def _delay_us(self, row: Row, options: RowOptions) -> int:
        if not (options.is_at and row.delay_us):
            return row.delay_us
        due_us = row.wall_us + row.delay_us - self._operation.wall_offset_us
        return min(max(1, due_us - self._moment.real_time_us), DELAY_MAX_US)

    def _make_room_beside_run(self, row: Row) -> Failure | None:
        run, total = self._run, size(row)
        # The run's rows are ready too, so they must be dropped before any delayed message.
        count = len(run.rows) + 1
        refused = self._overflow.make_room(count, run.total + total, ready=bool(run.rows))
        if refused is None or not run.rows:
            return refused
        self._end_run()  # so that the first of them may be dropped
        return self._overflow.make_room(1, total)

    def _end_run(self) -> None:
        if (run := self._run).rows:
            _put_fresh(self._queue, run.first, tuple(run.rows), self._moment, run.total)
            run.rows.clear()
            run.total = 0


class _Growth(msgspec.Struct):
    """The number and size of the messages that rows would leave, and of the older ones that they
    would delete. With a `failure`, they must not be stored."""

    count: int = 0
    total: int = 0
    replaced: int = 0
    replaced_total: int = 0
    failure: Failure | None = None

    @classmethod
    def of(cls, queue: Queue, moment: Moment, rows: Sequence[tuple[Row, RowOptions]]) -> _Growth:
        store, growth = queue.store, cls()
        dedup_ids, replaced = dict[str, None](), dict[str, None]()
        sizes: dict[str, list[int]] = {}
        for message, (row, options) in enumerate(rows, moment.number * IDS_PER_OPERATION):
            if row.dedup_id:
                known = queue.dedup.find(row.dedup_id, moment.time_us, queue.settings.dedup_us)
                if known or row.dedup_id in dedup_ids:
                    continue
                dedup_ids[row.dedup_id] = None
            key = options.key
            if key and options.if_exists == REPLACE:
                sizes[key], replaced[key] = [], None
            elif key and options.if_exists != ADD:
                holder = message if key in sizes else edits.holder_of(store, key, moment)
                if holder and options.if_exists == RAISE:
                    return cls(failure=_exists(holder))
                if holder:
                    continue
            sizes.setdefault(key, []).append(size(row))
        growth.count, growth.total = sum(map(len, sizes.values())), sum(map(sum, sizes.values()))
        for key in replaced:
            for record in filter(None, map(store.find_unleased, store.names.newest_first(key))):
                growth.replaced += 1
                growth.replaced_total += size(record.row)
        return growth


def _exists(holder: int) -> Failure:
    text = f"the message {holder} has this key, and waits already"
    return Failure(Code.KEY_EXISTS, text, (str(holder),))


def _put_fresh(queue: Queue, first: int, rows: tuple[Row, ...], moment: Moment, total: int) -> None:
    queue.store.put_fresh(Batch(first, moment.real_time_us, rows), total)
    queue.put_count += len(rows)


def _put_all_delayed(
    queue: Queue, first: int, rows: Sequence[Row], moment: Moment, total: int
) -> None:
    """As `put_record` for delayed rows of `total` bytes, without groups."""
    at_us, keeps_time = moment.real_time_us, moment.supports(features.WHOLE_JOBS)
    records = [
        Record(
            message,
            row,
            at_us,
            due_us=end_of_delay(row, at_us, moment, row.delay_us),
            given_due_us=row.wall_us + row.delay_us if keeps_time else 0,
        )
        for message, row in enumerate(rows, first)
    ]
    queue.put_count += len(rows)
    queue.store.usage.add_resident_records(range(first, first + len(rows)), rows, total)
    queue.store.put_all_delayed(records, total)


def _needs_record(row: Row) -> bool:
    """Whether the row cannot be stored in a batch."""
    return bool(row.delay_us or row.ttl_us or row.group)


def _are_only_delayed(rows: Sequence[Row]) -> bool:
    """Whether each row has a delay, and needs neither a group nor deduplication."""
    return all(row.delay_us and not row.group and not row.dedup_id for row in rows)


def _batch_size(rows: Sequence[Row]) -> int | None:
    """Return the size of rows that form one batch and need no deduplication; otherwise None."""
    priority, total = rows[0].priority, 0
    for row in rows:
        if row.delay_us or row.ttl_us or row.group or row.dedup_id or row.priority != priority:
            return None
        total += len(row.body) if not row.headers else size(row)
    return total
