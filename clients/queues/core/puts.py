"""Putting messages: the puts of a turn in one operation for each queue, and waiting for room.

The law: a put is answered with its ids only when they are stored, and an operation that may have
been stored is never put again under another sequence. Who waits for room waits in line.
"""

from __future__ import annotations

from collections import deque
from operator import attrgetter
from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import (
    BLOCK,
    DROP_OLDEST,
    DROPPING,
    ROOM,
    Look,
    Looked,
    Put,
    Row,
    Stored,
)
from ...core.records import Call
from ...errors import Busy, CoterieError, Unavailable
from .records import Errands, PutRequest, QueueState, is_missing
from .waits import Awaits

BATCH_ROWS = 1_000
BATCH_BYTES = 512 * 1024
"""A gathered put is cut at these: the cluster works on one part while the next is being sent."""

PUTS_UNDER_WAY = 2
"""While so many operations that put are under way, of whatever queues, what comes is held back and
leaves together when they are answered. The busier the cluster, the more it is given at once; and
the partitions of one node in one turn: over 12 queues that took a third off the time to the ack."""

HELD_BACK_S = 0.01
"""But nothing is held back for longer: one of them may be slow, or get no answer."""

WINDOW_BYTES = 4 * 1024 * 1024
"""So many bytes of puts are under way for a queue; others wait here. A partition refuses everybody
while 16 MiB of its log are not committed, and who asks again then is one of many."""

ROW_BYTES = 48
"""What a message costs on the wire beside its body and headers, about."""

PUTS_MAX = 65_536
BYTES_MAX = 256 * 1024 * 1024
"""Puts, and bytes of them, under way or waiting for room at once; more are refused (`Busy`)."""

UNBLOCKED = 64
"""So many in line try anew when there is room."""

DECLARED_MAX = 3
"""So often a queue is made for one put; somebody deletes it again and again."""

SETTINGS_AGE_S = 1.0
FULL = Failure(Code.FULL, "the queue is full")


_number = attrgetter("number")


def size_of(rows: tuple[Row, ...]) -> int:
    """About how many bytes messages take on the wire."""
    size = ROW_BYTES * len(rows)
    for row in rows:
        size += len(row.body)
        for name, value in row.headers:
            size += len(name) + len(value)
    return size


class Puts:
    """The puts of a client."""

    def __init__(self, errands: Errands, awaits: Awaits) -> None:
        self._errands = errands
        self._awaits = awaits
        self._gathering: dict[str, QueueState] = {}
        self._blocking: dict[str, QueueState] = {}
        self._under_way = 0
        """Operations that put, but for those of one caller: these are not held back, and hold back
        nobody."""
        self._leaves_at = 0.0
        """When something that is held back leaves in any case."""
        self._count = 0
        self._number = 0
        self._bytes = 0
        self._closed: CoterieError | None = None

    def submit(self, putting: PutRequest) -> None:
        """Take on a put. Raises `Busy`."""
        if not putting.rows:
            self._errands.finish(putting, ())
            return
        putting.size = size_of(putting.rows)
        if self._count >= PUTS_MAX or self._bytes + putting.size > BYTES_MAX:
            raise Busy("too many puts are under way in this client; wait for some of them")
        self._count += 1
        self._number = putting.number = self._number + 1
        self._bytes += putting.size
        queue = putting.queue
        if putting.deadline is not None:
            self._errands.set_deadline(putting, putting.deadline)
        if queue.blocked and putting.waits:
            putting.blocked = True
            queue.blocked.append(putting)
        else:
            queue.gathered.append(putting)
            self._gathering[queue.name] = queue

    def cancel(self, putting: PutRequest) -> None:
        """Nobody waits for it any more: what has not left is not put, nor waits what comes back."""
        putting.waits = False
        if not putting.sent:
            self._give_up(putting)

    def run_out(self, putting: PutRequest) -> None:
        """It shall wait for room no longer."""
        putting.waits = False
        if putting.blocked:
            self._give_up(putting)

    def _give_up(self, putting: PutRequest) -> None:
        if putting.blocked and not putting.completed:
            putting.queue.blocked.remove(putting)
        self._finish(putting, FULL)

    def flush(self, now: float) -> None:
        """What was gathered leaves."""
        for queue in list(self._blocking.values()):
            self._look_after(queue, now)
        if self._gathering:
            gathering, self._gathering = self._gathering, {}
            crowded = self._under_way >= PUTS_UNDER_WAY
            self._leaves_at = now + HELD_BACK_S
            for queue in gathering.values():
                if crowded and self._holds_back(queue, now):
                    self._gathering[queue.name] = queue
                else:
                    self._leave(queue, now)

    def _holds_back(self, queue: QueueState, now: float) -> bool:
        """Had what was gathered better leave with what comes next?"""
        gathered = queue.gathered
        if not gathered or gathered[-1].whole or len(gathered) >= BATCH_ROWS:
            return False
        if queue.held_at is None:
            queue.held_at = now
        leaves_at = queue.held_at + HELD_BACK_S
        if now >= leaves_at:
            return False
        self._leaves_at = min(self._leaves_at, leaves_at)
        return True

    def deadline(self) -> float | None:
        """When settings are looked at again on account of who waits, or what is held back leaves
        in any case."""
        times = [queue.asked_at + SETTINGS_AGE_S for queue in self._blocking.values()]
        if self._gathering:
            times.append(self._leaves_at)
        return min(times, default=None)

    def close(self, error: CoterieError) -> None:
        """End what has not left."""
        self._closed = error
        for queue in self._errands.queues.values():
            self._end(queue, error)
        self._gathering.clear()
        self._blocking.clear()

    def _end(self, queue: QueueState, error: CoterieError) -> None:
        for putting in (*queue.gathered, *queue.blocked):
            self._finish(putting, error)
        queue.gathered.clear()
        queue.blocked.clear()

    def _leave(self, queue: QueueState, now: float) -> None:
        gathered, queue.gathered = queue.gathered, []
        queue.held_at = None
        if gathered:
            self._errands.declare(gathered[0], now)
        batch: list[PutRequest] = []
        size = 0
        for place, putting in enumerate(gathered):
            if putting.completed:
                continue
            if queue.put_bytes + size >= WINDOW_BYTES:
                queue.gathered = gathered[place:]
                break  # an answer lets them go on
            full = size + putting.size > BATCH_BYTES or len(batch) >= BATCH_ROWS
            if batch and (full or putting.whole):
                self._put(queue, batch, now)
                batch, size = [], 0
            if putting.whole:
                self._put(queue, [putting], now)
                continue
            batch.append(putting)
            size += putting.size
        if batch:
            self._put(queue, batch, now)

    def _put(self, queue: QueueState, batch: list[PutRequest], now: float) -> None:
        rows = batch[0].rows if len(batch) == 1 else tuple([p.rows[0] for p in batch])
        for putting in batch:
            putting.sent = True
            queue.put_bytes += putting.size
        self._under_way += not batch[0].whole
        operation = Put(queue.name, rows, batch[0].whole)
        self._errands.ask(queue, operation, lambda call: self._put_answered(batch, call), now)

    def _put_answered(self, batch: list[PutRequest], call: Call) -> None:
        queue = batch[0].queue
        self._under_way -= not batch[0].whole
        queue.put_bytes -= sum([putting.size for putting in batch])
        if queue.gathered:  # for want of room in the window
            self._gathering[queue.name] = queue
            if isinstance(call.result, CoterieError):  # nor would they get an answer
                waiting, queue.gathered = queue.gathered, []
                for putting in waiting:
                    self._finish(putting, Unavailable(f"not put, as for one before: {call.result}"))
        self._take_in(batch, call.result)
        if self._closed is not None:  # what would be tried anew leaves no more
            self._end(queue, self._closed)

    def _take_in(self, batch: list[PutRequest], result: Any) -> None:
        if type(result) is not Stored:
            self._refused(batch, result)
            return
        ids = result.ids
        if batch[0].whole:
            self._finish(batch[0], ids)
            return
        for putting, number in zip(batch, ids, strict=False):
            self._finish(putting, (number,))
        rest, failure = batch[len(ids) :], result.failure or FULL
        if len(rest) > 1 and failure.code is Code.TOO_LARGE:  # that is so of the first alone
            self._gather_again(batch[0].queue, rest[1:])
            del rest[1:]
        if rest:
            self._refused(rest, failure)

    def _refused(self, batch: list[PutRequest], result: object) -> None:
        """These were not put, or it is not known."""
        queue = batch[0].queue
        if is_missing(result):
            queue.declared = False
            again = [putting for putting in batch if putting.again < DECLARED_MAX]
            for putting in again:
                putting.again += 1
            self._gather_again(queue, again)
            batch = [putting for putting in batch if putting.sent]
            result = queue.refused or result  # why it could not be made
        elif type(result) is Failure and result.code is Code.FULL:
            if DROPPING in result.detail:
                self._gather_again(queue, batch)
            else:
                self._full(queue, batch, result)
            return
        for putting in batch:
            self._finish(putting, result)

    def _gather_again(self, queue: QueueState, batch: list[PutRequest]) -> None:
        """These were surely not put, and are tried anew."""
        for putting in batch:
            putting.sent = False
        queue.gathered = sorted((*batch, *queue.gathered), key=_number)
        self._gathering[queue.name] = queue

    def _full(self, queue: QueueState, batch: list[PutRequest], failure: Failure) -> None:
        lets_wait = queue.settings is None or queue.settings.on_full == BLOCK
        waiting: list[PutRequest] = []
        for putting in batch:
            if putting.waits and lets_wait:
                waiting.append(putting)
            else:
                self._finish(putting, failure)
        if waiting:
            queue.blocked = deque(sorted((*queue.blocked, *waiting), key=_number))
        for putting in waiting:
            putting.sent, putting.blocked = False, True
            self._back(putting)
        queue.doubtful = True
        self._blocking[queue.name] = queue

    def _look_after(self, queue: QueueState, now: float) -> None:
        """See how it stands with a queue that was full: what are its settings now, and is there
        room again?"""
        if not queue.blocked and not queue.doubtful:
            del self._blocking[queue.name]
            self._awaits.drop(queue, ROOM)
            return
        if now - queue.asked_at >= SETTINGS_AGE_S:
            queue.doubtful = False
            queue.asked_at = now
            look = Look(queue.name, exact=True)
            self._errands.ask(queue, look, lambda call: self._looked(queue, call), now)
        if queue.blocked and not queue.unblocking:
            first = queue.blocked[0]
            count = len(first.rows)
            total = first.size - count * ROW_BYTES
            self._awaits.wait(queue, ROOM, count, total, lambda: self._unblock(queue))

    def _looked(self, queue: QueueState, call: Call) -> None:
        result: Any = call.result
        if type(result) is Looked and result.queues:
            queue.settings = result.queues[0].settings
            if queue.settings.on_full != BLOCK:
                blocked = list(queue.blocked)
                queue.blocked.clear()
                for putting in blocked:
                    putting.blocked = False
                if queue.settings.on_full == DROP_OLDEST:
                    self._gather_again(queue, blocked)
                    return
                for putting in blocked:
                    self._finish(putting, FULL)

    def _unblock(self, queue: QueueState) -> None:
        """There may be room: the first in line try anew."""
        trying: list[PutRequest] = []
        while queue.blocked and len(trying) < UNBLOCKED:
            putting = queue.blocked.popleft()
            putting.blocked, putting.unblocked = False, True
            trying.append(putting)
        queue.unblocking = len(trying)
        queue.gathered[:0] = trying
        self._gathering[queue.name] = queue

    def _back(self, putting: PutRequest) -> None:
        """An answer came for one that had waited in line; the last of them lets others try."""
        queue = putting.queue
        if putting.unblocked:
            putting.unblocked = False
            queue.unblocking -= 1
            if not queue.unblocking and queue.blocked:
                self._blocking[queue.name] = queue

    def _finish(self, putting: PutRequest, result: object) -> None:
        if not putting.completed:
            self._count -= 1
            self._bytes -= putting.size
            self._errands.finish(putting, result)
            self._back(putting)
