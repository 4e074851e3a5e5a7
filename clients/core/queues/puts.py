"""Batches each turn's puts per queue, and blocks them while a queue is full.

A put returns ids only after its messages are stored. A batch that may have been stored is never
resubmitted under another sequence number. Blocked puts keep their order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import (
    BLOCK,
    DROPPING,
    ROOM,
    ConditionStatus,
    GetStats,
    QueueSettings,
    QueueStatsList,
    Row,
    RowOptions,
    Stored,
)
from ...errors import Busy, CoterieError, Unavailable
from ..records import Call
from .declarations import Defaults
from .records import PutRequest, QueueState, is_missing, put_operation
from .registry import QueueRegistry
from .waits import QueueWaits

BATCH_ROWS = 1_000
BATCH_BYTES = 512 * 1024
"""Batch limits, so that the cluster processes one batch while the next is being sent."""

BATCHES_IN_FLIGHT = 2
"""With this many batches in flight across all queues, new puts linger until a response arrives.
Batches then grow with load, and the partitions of one node get theirs in the same turn."""

LINGER_S = 0.01
"""The longest that a put lingers, in case a batch in flight is slow or lost."""

WINDOW_BYTES = 4 * 1024 * 1024
"""Bytes per queue in the core. Further puts wait here, where they can be cancelled."""

ROW_BYTES = 48
"""Approximate wire overhead per message."""

PUTS_MAX = 65_536
BYTES_MAX = 256 * 1024 * 1024
"""Pending puts, or their bytes, beyond these limits raise `Busy`."""

UNBLOCK_MAX = 64
"""The most blocked puts that are retried in one turn."""

DECLARED_MAX = 3
"""How often one put redeclares a queue that keeps being deleted."""

SETTINGS_AGE_S = 1.0
FULL = Failure(Code.FULL, "the queue is full")


_number = attrgetter("number")


def size_of(rows: Sequence[Row]) -> int:
    """Estimate the wire size of messages."""
    size = ROW_BYTES * len(rows)
    for row in rows:
        size += len(row.body)
        for name, value in row.headers:
            size += len(name) + len(value)
    return size


def _count_of(puts: list[PutRequest]) -> int:
    return sum([len(put.rows) for put in puts])


def _bytes_of(put: PutRequest) -> int:
    """What `max_bytes` counts."""
    return put.size - len(put.rows) * ROW_BYTES


def _waits_in_vain(put: PutRequest, settings: QueueSettings) -> bool:
    """Whether the queue no longer blocks, or the put exceeds its limits."""
    too_large = 0 < settings.max_length < len(put.rows) or 0 < settings.max_bytes < _bytes_of(put)
    return settings.on_full != BLOCK or too_large


class Puts:
    """The client's pending puts."""

    def __init__(self, registry: QueueRegistry, waits: QueueWaits) -> None:
        self._registry = registry
        self._waits = waits
        self._pending: dict[str, QueueState] = {}
        self._full_queues: dict[str, QueueState] = {}
        self._undecided: dict[QueueState, list[tuple[PutRequest, Failure]]] = {}
        """Refused puts that would wait if their queue's policy has become `block`."""
        self._in_flight = 0
        """Batches in flight. Atomic puts are not counted and never linger."""
        self._send_at = 0.0
        """When the first lingering batch must be sent."""
        self._count = 0
        self._number = 0
        self._bytes = 0
        self._closed: CoterieError | None = None

    def submit(self, put: PutRequest) -> None:
        """Accept a put. Raises `Busy`."""
        if not put.rows:
            self._registry.finish(put, ())
            return
        put.size = size_of(put.rows)
        if self._count >= PUTS_MAX or self._bytes + put.size > BYTES_MAX:
            raise Busy(
                f"too many puts are pending in this client (limits: {PUTS_MAX} puts, "
                f"{BYTES_MAX >> 20} MiB); wait for some to complete"
            )
        self._admit(put)
        queue = put.queue
        if queue.blocked and put.waits:
            put.blocked, put.split = True, None
            queue.blocked.append(put)
        else:
            queue.unsent_puts.append(put)
            self._pending[queue.name] = queue

    def join(
        self, name: str, defaults: Defaults, row: Row, options: RowOptions | None
    ) -> PutRequest | None:
        """Add a row to the queue's last unsent put, if that is shared and has room."""
        queue = self._pending.get(name)
        if queue is None or queue.blocked or not queue.unsent_puts:
            return None
        put, size = queue.unsent_puts[-1], size_of((row,))
        if put.split is None or put.defaults is not defaults or len(put.rows) >= BATCH_ROWS:
            return None
        if put.size + size > BATCH_BYTES or self._count >= PUTS_MAX:
            return None
        if self._bytes + size > BYTES_MAX:
            return None
        if options is not None:
            put.options[len(put.rows)] = options
        put.rows.append(row)
        put.size += size
        self._bytes += size
        self._count += 1
        self._number += 1
        return put

    def singles_of(self, put: PutRequest) -> Sequence[PutRequest]:
        """Give each caller of a pending put a request of its own, and return those."""
        split, put.split = put.split, None
        if split is not None and len(put.rows) > 1 and not put.completed:
            futures = [*[split(1) for _ in put.rows[1:]], put.future]
            put.singles = [
                replace(
                    put,
                    rows=[row],
                    options={0: put.options[n]} if n in put.options else {},
                    size=size_of((row,)),
                    future=future,
                    number=put.number + n,
                )
                for n, (row, future) in enumerate(zip(put.rows, futures, strict=True))
            ]
            if not put.sent:
                place = put.queue.unsent_puts.index(put)
                put.queue.unsent_puts[place : place + 1] = put.singles
        return put.singles or (put,)

    def submit_alone(self, put: PutRequest, now: float) -> None:
        put.size = size_of(put.rows)
        self._admit(put)
        self._send(put.queue, [put], now)

    def _admit(self, put: PutRequest) -> None:
        self._count += 1
        self._number = put.number = self._number + 1
        self._bytes += put.size
        if put.deadline is not None:
            self._registry.deadlines.set(put, put.deadline)

    def cancel(self, put: PutRequest) -> None:
        """Drop a put that is unsent. One that was sent no longer blocks if the queue is full."""
        put.waits = False
        if not put.sent:
            self._abandon(put)

    def expire(self, put: PutRequest) -> None:
        """Stop waiting for space."""
        put.waits = False
        if put.blocked:
            self._abandon(put)

    def _abandon(self, put: PutRequest) -> None:
        if put.blocked and not put.completed:
            put.queue.blocked.remove(put)
        self._finish(put, put.queue.refusal or FULL)

    def flush(self, now: float) -> None:
        if self._undecided:
            undecided, self._undecided = self._undecided, {}
            for queue, refused in undecided.items():
                self._check_policy(queue, refused, now)
        for queue in list(self._full_queues.values()):
            self._watch_full(queue, now)
        if self._pending:
            pending, self._pending = self._pending, {}
            saturated = self._in_flight >= BATCHES_IN_FLIGHT
            self._send_at = now + LINGER_S
            for queue in pending.values():
                if saturated and self._should_linger(queue, now):
                    self._pending[queue.name] = queue
                else:
                    self._send_batches(queue, now)

    def _should_linger(self, queue: QueueState, now: float) -> bool:
        unsent_puts = queue.unsent_puts
        if not unsent_puts or unsent_puts[-1].atomic or _count_of(unsent_puts) >= BATCH_ROWS:
            return False
        if queue.lingering_since is None:
            queue.lingering_since = now
        send_at = queue.lingering_since + LINGER_S
        if now >= send_at:
            return False
        self._send_at = min(self._send_at, send_at)
        return True

    def deadline(self) -> float | None:
        """Return when a full queue's settings are next refreshed or a lingering batch is due."""
        if not self._full_queues and not self._pending:
            return None
        times = [queue.refreshed_at + SETTINGS_AGE_S for queue in self._full_queues.values()]
        if self._pending:
            times.append(self._send_at)
        return min(times, default=None)

    def close(self, error: CoterieError) -> None:
        """Fail the unsent puts."""
        self._closed = error
        for queue in self._registry.queues.values():
            self._fail_unsent(queue, error)
        for refused in self._undecided.values():
            for put, failure in refused:
                self._finish(put, failure)
        self._undecided.clear()
        self._pending.clear()
        self._full_queues.clear()

    def _fail_unsent(self, queue: QueueState, error: CoterieError) -> None:
        for put in (*queue.unsent_puts, *queue.blocked):
            self._finish(put, error)
        queue.unsent_puts.clear()
        queue.blocked.clear()

    def _send_batches(self, queue: QueueState, now: float) -> None:
        unsent_puts, queue.unsent_puts = queue.unsent_puts, []
        queue.lingering_since = None
        if unsent_puts:
            self._registry.declare(unsent_puts[0], now)
        batch: list[PutRequest] = []
        size = count = 0
        for index, put in enumerate(unsent_puts):
            if put.completed:
                continue
            if queue.put_bytes + size >= WINDOW_BYTES:
                queue.unsent_puts = unsent_puts[index:]
                break  # resumed by the next response
            full = size + put.size > BATCH_BYTES or count + len(put.rows) > BATCH_ROWS
            if batch and (full or put.atomic):
                self._send(queue, batch, now)
                batch, size, count = [], 0, 0
            if put.atomic:
                self._send(queue, [put], now)
                continue
            batch.append(put)
            size += put.size
            count += len(put.rows)
        if batch:
            self._send(queue, batch, now)

    def _send(self, queue: QueueState, batch: list[PutRequest], now: float) -> None:
        for put in batch:
            put.sent = True
            queue.put_bytes += put.size
        self._in_flight += not batch[0].atomic
        operation = put_operation(queue, batch)
        self._registry.send(queue, operation, lambda call: self._on_response(batch, call), now)

    def _on_response(self, batch: list[PutRequest], call: Call) -> None:
        queue = batch[0].queue
        self._in_flight -= not batch[0].atomic
        queue.put_bytes -= sum([put.size for put in batch])
        if queue.unsent_puts:  # held back by the window
            self._pending[queue.name] = queue
            if isinstance(call.result, CoterieError):  # these would time out too
                waiting, queue.unsent_puts = queue.unsent_puts, []
                error = Busy if isinstance(call.result, Busy) else Unavailable
                for put in waiting:
                    text = f"not put, because an earlier put failed: {call.result}"
                    self._finish(put, error(text))
        self._apply_result(batch, call.result)
        if self._closed is not None:  # nothing is retried after close
            self._fail_unsent(queue, self._closed)

    def _apply_result(self, batch: list[PutRequest], result: Any) -> None:
        ids = result.ids if type(result) is Stored else ()
        batch[0].queue.on_stored(len(ids))
        if batch[0].atomic and type(result) is Stored:
            self._finish(batch[0], ids)
            return
        if len(ids) == _count_of(batch):
            self._on_stored([one for put in batch for one in put.singles or (put,)], ids)
            return
        batch = [one for put in batch for one in self.singles_of(put)]
        if type(result) is not Stored:
            self._on_failure(batch, result)
            return
        self._on_stored(batch[: len(ids)], ids)
        rest, failure = batch[len(ids) :], result.failure or FULL
        if len(rest) > 1 and failure.code is Code.TOO_LARGE:  # applies only to the first
            self._requeue(batch[0].queue, rest[1:])
            del rest[1:]
        elif keyed := [put for put in rest[1:] if any(one.key for one in put.options.values())]:
            for put in keyed:  # It may need no room, so it gets a verdict of its own.
                put.atomic = True
            self._requeue(batch[0].queue, keyed)
            rest = [put for put in rest if put.sent]
        if rest:
            self._on_failure(rest, failure)

    def _on_stored(self, puts: list[PutRequest], ids: tuple[int, ...]) -> None:
        """Finish puts that are not atomic. Nothing else finishes a put while it is in flight."""
        self._count -= len(ids)
        results: list[object] = []
        end = 0
        for put in puts:
            start, end = end, end + len(put.rows)
            results.append(ids[start:end] if end == start + 1 else list(zip(ids[start:end])))
            self._bytes -= put.size
            if put.unblocked:
                self._retry_resolved(put)
        self._registry.core.complete_all(puts, results)

    def _on_failure(self, batch: list[PutRequest], result: object) -> None:
        """Handle puts that were rejected or whose outcome is unknown."""
        queue = batch[0].queue
        if is_missing(result):
            queue.declared = False
            retried = [put for put in batch if put.redeclared < DECLARED_MAX]
            for put in retried:
                put.redeclared += 1
            self._requeue(queue, retried)
            batch = [put for put in batch if put.sent]
            result = queue.declare_error or result
        elif type(result) is Failure and result.code is Code.FULL:
            if DROPPING in result.detail:
                self._requeue(queue, batch)
            else:
                self._on_full(queue, batch, result)
            return
        for put in batch:
            self._finish(put, result)

    def _requeue(self, queue: QueueState, batch: list[PutRequest]) -> None:
        """Retry puts that were definitely not stored, in their original order."""
        for put in batch:
            put.sent = False
        queue.unsent_puts = sorted((*batch, *queue.unsent_puts), key=_number)
        self._pending[queue.name] = queue

    def _on_full(self, queue: QueueState, batch: list[PutRequest], failure: Failure) -> None:
        if queue.settings is None or queue.settings.on_full == BLOCK:
            self._block(queue, batch, failure)
            return
        for put in batch:
            if put.waits and self._closed is None:
                self._undecided.setdefault(queue, []).append((put, failure))
            else:
                self._finish(put, failure)
        queue.settings_stale = True
        self._full_queues[queue.name] = queue

    def _check_policy(
        self, queue: QueueState, refused: list[tuple[PutRequest, Failure]], now: float
    ) -> None:
        """Fail puts that may wait only if the queue's current policy still forbids it."""

        def on_response(call: Call) -> None:
            self._on_settings(queue, call)
            blocks = queue.settings is not None and queue.settings.on_full == BLOCK
            if blocks and self._closed is None:
                self._block(queue, [put for put, _ in refused], refused[0][1])
            else:
                for put, failure in refused:
                    self._finish(put, failure)

        queue.settings_stale, queue.refreshed_at = False, now
        self._registry.send(queue, GetStats(queue.name, exact=True), on_response, now)

    def _block(self, queue: QueueState, batch: list[PutRequest], failure: Failure) -> None:
        waiting: list[PutRequest] = []
        for put in batch:
            if put.waits:
                waiting.append(put)
            else:
                self._finish(put, failure)
        if waiting:
            queue.refusal = failure
            queue.blocked = deque(sorted((*queue.blocked, *waiting), key=_number))
        for put in waiting:
            put.sent, put.blocked = False, True
            self._retry_resolved(put)
        queue.settings_stale = True
        self._full_queues[queue.name] = queue

    def _watch_full(self, queue: QueueState, now: float) -> None:
        """Refresh a full queue's `on_full` policy and wait for space."""
        if not queue.blocked:
            self._waits.leave_line(queue, now)
            if not queue.settings_stale:
                del self._full_queues[queue.name]
                return
        if now - queue.refreshed_at >= SETTINGS_AGE_S:
            queue.settings_stale = False
            queue.refreshed_at = now
            query = GetStats(queue.name, exact=True)
            self._registry.send(queue, query, lambda call: self._on_settings(queue, call), now)
        if queue.blocked and not queue.unblocking:
            first = queue.blocked[0]
            unblock = partial(self._unblock, queue)
            self._waits.wait(queue, ROOM, len(first.rows), _bytes_of(first), unblock, first.ticket)

    def _on_settings(self, queue: QueueState, call: Call) -> None:
        result: Any = call.result
        if type(result) is QueueStatsList and result.queues:
            queue.settings = result.queues[0].settings
            retried = [put for put in queue.blocked if _waits_in_vain(put, queue.settings)]
            for put in retried:
                put.blocked = False
            if retried:
                queue.blocked = deque(put for put in queue.blocked if put.blocked)
                self._requeue(queue, retried)  # the new settings decide

    def _unblock(self, queue: QueueState, result: object) -> None:
        """Retry the first blocked put, and those after it for which the leader has room."""
        status = result if type(result) is ConditionStatus else ConditionStatus(True)
        count, total = status.spare, status.spare_bytes
        trying: list[PutRequest] = []
        while queue.blocked and len(trying) < UNBLOCK_MAX:
            put = queue.blocked[0]
            if trying:
                count, total = count - len(put.rows), total - _bytes_of(put)
                if count < 0 or total < 0:
                    break
            else:
                put.ticket = status.ticket
            put.blocked, put.unblocked = False, True
            trying.append(queue.blocked.popleft())
        queue.unblocking = len(trying)
        queue.unsent_puts[:0] = trying
        self._pending[queue.name] = queue

    def _retry_resolved(self, put: PutRequest) -> None:
        """Count a retried put as resolved. After the last one, more puts can be unblocked."""
        queue = put.queue
        if put.unblocked:
            put.unblocked = False
            queue.unblocking -= 1
            if not queue.unblocking and queue.blocked:
                self._full_queues[queue.name] = queue

    def _finish(self, put: PutRequest, result: object) -> None:
        if not put.completed:
            self._count -= put.callers
            self._bytes -= put.size
            self._registry.finish(put, result)
            self._retry_resolved(put)
