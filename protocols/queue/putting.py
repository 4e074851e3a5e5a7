"""Messages come into a queue: room is found or made, duplicates are known again.

The law: a put that is refused put nothing in, and says how many it took before that. What is
dropped to make room is counted; one put drops only so much, and is put again if that was too
little. A `dedup_id` is known for `dedup_us`, or until `REMEMBERED_MAX` newer ones came.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import msgspec

from ..errors import Code
from ..plugin import Failure, Moment, Result
from .messages import DROP_OLDEST, DROPPING, PLACES, Put, QueueSettings, Row, Stored
from .places import Places, Shared
from .records import (
    MESSAGE_BYTES,
    REMEMBERED_MAX,
    STEP,
    Batch,
    Held,
    Remembered,
    size,
)

REMEMBERED_BYTES = 220
"""What a remembered `dedup_id` costs a node beside its characters."""

_LONG = Failure(Code.FULL, "the queue has max_length messages; take some out and retry")
_BIG = Failure(Code.FULL, "the queue has max_bytes of messages; take some out and retry")
_DROPPING = Failure(Code.FULL, "many old messages have to go first; put it again", (DROPPING,))
_TOO_LARGE = Failure(Code.TOO_LARGE, "more than the whole queue may hold (max_length, max_bytes)")


class _Run(msgspec.Struct):
    """Consecutive rows being collected into one batch."""

    first: int = 0
    rows: list[Row] = []
    total: int = 0

    def goes_on(self, message: int, row: Row) -> bool:
        return (
            message == self.first + len(self.rows)
            and row.priority == self.rows[0].priority
            and not _is_particular(row)
        )

    def add(self, message: int, row: Row) -> None:
        if not self.rows:
            self.first = message
        self.rows.append(row)
        self.total += size(row)


class Putting(Places):
    """`put_count`, `dropped` and `duplicates` count since the queue was made."""

    def __init__(self, name: str, shared: Shared, settings: QueueSettings) -> None:
        super().__init__(name, shared)
        self.settings = settings
        self.put_count = self.dropped = self.duplicates = 0
        self.remembered: deque[Remembered] = deque()
        """In order of time; what `known` does not refer to was put anew since."""
        self.known: dict[str, Remembered] = {}
        self._drops_left = 0
        self._watched: tuple[int, int] | None = None

    def put(self, moment: Moment, put: Put) -> Result:
        rows, time_us, first = put.rows, moment.time_us, moment.number * PLACES
        if not rows:
            return Stored(())
        if self.remembered:
            self._forget_old(time_us)
        total = _plain(rows)
        if total is not None and self.has_room(len(rows), total):
            self._put_fresh(first, rows, time_us, total)
            return Stored(tuple(range(first, first + len(rows))))
        self._drops_left = STEP + len(rows)
        if put.whole:
            return self._put_whole(first, rows, time_us)
        return self._put_each(first, rows, time_us)

    def has_room(self, count: int, total: int) -> bool:
        return self._refusal(count, total) is None

    def _refusal(self, count: int, total: int) -> Failure | None:
        """Explain why `count` more messages of `total` bytes do not fit, or return None."""
        settings = self.settings
        if settings.max_length:
            if count > settings.max_length:
                return _TOO_LARGE
            if self.length + count > settings.max_length:
                return _LONG
        if settings.max_bytes:
            if total > settings.max_bytes:
                return _TOO_LARGE
            if self.bytes + total > settings.max_bytes:
                return _BIG
        return None

    def _make_room(self, count: int, total: int, *, ready: bool = False) -> Failure | None:
        """Drop old messages if the settings allow it (only ready ones with `ready`). Return a
        failure if there is still no room."""
        while True:
            refused = self._refusal(count, total)
            if refused is None or refused is _TOO_LARGE:
                return refused
            if self.settings.on_full != DROP_OLDEST:
                return refused
            if not self._drops_left:
                return _DROPPING
            if not (self._drop_oldest_ready() or (not ready and self._drop_delayed())):
                return refused
            self._drops_left -= 1

    def _put_whole(self, first: int, rows: Sequence[Row], time_us: int) -> Result:
        new: dict[str, None] = {}
        count = total = 0
        for row in rows:
            if row.dedup_id:
                if row.dedup_id in new or self._recall(row.dedup_id, time_us) is not None:
                    continue
                new[row.dedup_id] = None
            count += 1
            total += size(row)
        refused = self._make_room(count, total) if count else None
        if refused is not None:
            return refused
        return Stored(tuple(self._place(first, rows, time_us, checked=True)[0]))

    def _put_each(self, first: int, rows: Sequence[Row], time_us: int) -> Result:
        ids, refused = self._place(first, rows, time_us, checked=False)
        return Stored(tuple(ids), refused)

    def _place(
        self, first: int, rows: Sequence[Row], time_us: int, *, checked: bool
    ) -> tuple[list[int], Failure | None]:
        """Store rows until one does not fit; `checked` means that all fit. Return the ids and the
        reason for stopping early."""
        ids: list[int] = []
        run = _Run()
        for message, row in enumerate(rows, first):
            known = self._recall(row.dedup_id, time_us) if row.dedup_id else None
            if known is not None:
                self.duplicates += 1
                ids.append(known.id)
                continue
            if run.rows and not run.goes_on(message, row):
                self._put_run(run, time_us)
            if not checked:
                refused = self._make_room_beside(run, row, time_us)
                if refused is not None:
                    self._put_run(run, time_us)
                    return ids, refused
            if row.dedup_id:
                self._remember(row.dedup_id, message, time_us)
            ids.append(message)
            if _is_particular(row):
                self._put_particular(message, row, time_us)
            else:
                run.add(message, row)
        self._put_run(run, time_us)
        return ids, None

    def _make_room_beside(self, run: _Run, row: Row, time_us: int) -> Failure | None:
        """Make room for `row` in addition to `run`, which is not stored yet."""
        total = size(row)
        # The run's rows are ready too, so they must be dropped before any delayed message.
        refused = self._make_room(len(run.rows) + 1, run.total + total, ready=bool(run.rows))
        if refused is None or not run.rows:
            return refused
        self._put_run(run, time_us)  # so that the first of them may be dropped
        return self._make_room(1, total)

    def _put_run(self, run: _Run, time_us: int) -> None:
        if run.rows:
            self._put_fresh(run.first, tuple(run.rows), time_us, run.total)
            run.rows.clear()
            run.total = 0

    def _put_fresh(self, first: int, rows: tuple[Row, ...], time_us: int, total: int) -> None:
        self.fresh.put(rows[0].priority, Batch(first, time_us, rows))
        self.bytes += total
        self.shared.bytes += total + len(rows) * MESSAGE_BYTES
        self.put_count += len(rows)

    def _put_particular(self, message: int, row: Row, time_us: int) -> None:
        self.put_count += 1
        self.charge(row)
        if row.delay_us:
            self.put_delayed(Held(message, row, time_us, due_us=time_us + row.delay_us))
        else:
            self.put_waiting(Held(message, row, time_us))

    def _drop_oldest_ready(self) -> bool:
        """Drop the oldest message that could be leased; False if there is none."""
        offered = self.oldest_offered()
        if self.fresh.count and (offered is None or self.fresh.oldest()[0] < offered.id):
            _, total = self.fresh.take_oldest()
            self.bytes -= total
            self.shared.bytes -= total + MESSAGE_BYTES
        elif offered is not None:
            self.take_waiting(offered)
            self.forget(offered.row)
        else:
            return False
        self.dropped += 1
        return True

    def _drop_delayed(self) -> bool:
        """Drop the message that was delayed first; False if there is none. Ready messages blocked
        behind their group are never dropped."""
        held = next(iter(self.delayed.values()), None)
        if held is None:
            return False
        self.take_delayed(held)
        self.forget(held.row)
        self.dropped += 1
        return True

    def _recall(self, dedup_id: str, time_us: int) -> Remembered | None:
        found = self.known.get(dedup_id)
        if found is None or found.at_us + self.settings.dedup_us <= time_us:
            return None
        return found

    def _remember(self, dedup_id: str, message: int, time_us: int) -> None:
        self.restore_remembered(Remembered(dedup_id, message, time_us))
        while len(self.remembered) > REMEMBERED_MAX:
            self._forget_first()

    def restore_remembered(self, record: Remembered) -> None:
        self.remembered.append(record)
        self.known[record.dedup_id] = record
        self.shared.bytes += REMEMBERED_BYTES + len(record.dedup_id)
        if self._watched is None:
            self._watch(record.at_us + 2 * self.settings.dedup_us)

    def _watch(self, due_us: int) -> None:
        """Let the leader see to it then that what is remembered is forgotten, though nobody puts
        any more."""
        self._watched = due_us, self.remembered[0].id
        self.shared.names.add(*self._watched, self)

    def _unwatch(self) -> None:
        if self._watched is not None:
            self.shared.names.drop(*self._watched)
            self._watched = None

    def tidy(self, time_us: int) -> None:
        """Forget a step of the `dedup_id`s whose time has passed."""
        self._forget_old(time_us)
        self._unwatch()
        if self.remembered:
            dedup_us = self.settings.dedup_us
            passed_us = self.remembered[0].at_us + dedup_us
            self._watch(passed_us if passed_us <= time_us else passed_us + dedup_us)

    def _forget_old(self, time_us: int) -> None:
        """Forget those whose time has passed, a step of them."""
        oldest_us = time_us - self.settings.dedup_us
        for _ in range(STEP):
            if not self.remembered or self.remembered[0].at_us > oldest_us:
                return
            self._forget_first()

    def _forget_first(self) -> None:
        record = self.remembered.popleft()
        if self.known.get(record.dedup_id) is record:
            del self.known[record.dedup_id]
        self.shared.bytes -= REMEMBERED_BYTES + len(record.dedup_id)

    def check(self) -> None:
        super().check()
        assert len(self.remembered) <= REMEMBERED_MAX
        assert self.known == {record.dedup_id: record for record in self.remembered}


def _is_particular(row: Row) -> bool:
    """Whether the row cannot be stored in a batch."""
    return bool(row.delay_us or row.ttl_us or row.group)


def _plain(rows: Sequence[Row]) -> int | None:
    """Return the size of rows that form one batch and need no deduplication; otherwise None."""
    priority, total = rows[0].priority, 0
    for row in rows:
        if row.delay_us or row.ttl_us or row.group or row.dedup_id or row.priority != priority:
            return None
        total += len(row.body) if not row.headers else size(row)
    return total
