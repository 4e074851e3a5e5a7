"""Writes through a near cache, and the write-back of its dirty lines.

A write drops this client's copy of the line before it is sent, so a later read here never returns
the old value. Calls for a line that is being written back wait, so that they cannot overtake it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from ....protocols.mesi.cacher import Cacher
from ....protocols.mesi.messages import Add, Cas, Name, Owned, Set, WriteBack, Written
from ....protocols.plugin import GroupId
from ...errors import (
    NO_RESPONSE_ERRORS,
    Busy,
    CoterieError,
    DirtyLost,
    Unavailable,
    unexpected,
)
from ..core import Core
from ..partitions.calls import CANCELLED
from ..partitions.write_order import ALL
from ..records import Call
from .pacing import Pacer

PLUGIN = "mesi"
WAITING_MAX = 65_536
LOST_KEYS_MAX = 10_000
ABOVE_ALL_VERSIONS = 1 << 64

DIRTY_FACTOR = 8
"""The dirty lines may take this many times what a node allows without a reservation."""

LOCAL = Written(True, 0)
"""The result of a local write, which has no version yet."""

_REFUSED = "its lease expired and the key was used meanwhile, or the home lost the line"


class WriteRequest(Call, eq=False, kw_only=True):
    """A write to the line `name` through a near cache. Without one, a write is a plain `Call`.
    With `own`, a `Set` is local if the line is owned, and otherwise asks to own it."""

    plugin: str = PLUGIN
    name: Name
    own: bool = False
    durable: bool = True
    waited: bool = False
    sent: Call | None = None
    """The core's call, until it completes."""


class FlushRequest(Call, eq=False, kw_only=True):
    """Completes when each line of `cache` that is dirty now has been written back or lost."""

    plugin: str = PLUGIN
    operation: Any = None
    cache: str


def partition_key(name: Name) -> str:
    """Return the string that is hashed to select a line's partition."""
    return f"{name[0]}/{name[1]}"


class NearWrites:
    """`lost` gets the error to report for each cache. `resume` submits a call that had to wait, and
    `leave` gives up a group's lease."""

    def __init__(
        self,
        core: Core,
        cacher: Cacher,
        clock: Callable[[], float],
        lost: dict[str, DirtyLost],
        resume: Callable[[Call, float], None],
        leave: Callable[[GroupId], None],
    ) -> None:
        self.pacer = Pacer()
        self._core = core
        self._cacher = cacher
        self._dirty = cacher.dirty
        self._clock = clock
        self._lost = lost
        self._resume = resume
        self._leave = leave
        self._waiting: dict[Name, list[Call]] = {}
        self._waiting_count = 0
        self._flushes: dict[FlushRequest, set[Name]] = {}
        self._leaving: list[GroupId] = []
        core.given_up_handlers.append(self._disown)

    def submit(self, call: WriteRequest, now: float, busy: bool, gathers: bool) -> None:
        """Accept a write. If the client is `busy`, the value of a cold key is not cached."""
        cacher, name = self._cacher, call.name
        operation: Any = call.operation
        lru = cacher.lines.of(name)
        line = lru.lines.get(name)
        if line is not None and line.owned:
            if call.own and line.write(operation.value, operation.ttl_us, now):
                self._core.complete(call, LOCAL)
                return
            if now >= self._dirty.flush_at:
                self._dirty.release_all(keep=True)
            self._dirty.release(name)
        # Overlapping writes of one key would never be granted the line, so each waits once.
        if name in self._dirty.pending or (call.own and name in cacher.writes and not call.waited):
            call.waited = True
            self.wait(name, call)
            return
        # An owned line saves whole commits, so it is worth an eviction sooner.
        cached = not busy or lru.admits(name, len(cacher.flights), gathers and not call.own)
        if cached and call.own:
            number, capacity = cacher.begin_write(name, now), cacher.lines.capacity()
            operation = WriteBack(*name, operation.value, operation.ttl_us, number, capacity)
        elif cached:
            operation = msgspec.structs.replace(operation, number=cacher.begin_write(name, now))
        sent = Call(PLUGIN, operation, key=call.key, done=partial(self._on_written, call))
        sent.batched, sent.expires_at = call.batched, call.expires_at
        call.sent = sent
        self.pacer.add(sent, call.durable)

    def _follow_smallest_node(self) -> None:
        if limits := [limit for limit in self._core.nodes.unreserved_bytes.values() if limit]:
            self._dirty.bytes_max = DIRTY_FACTOR * min(limits)

    def cancel_write(self, call: WriteRequest, now: float) -> None:
        """Keep an abandoned write from overwriting a later one (`partitions/write_order.py`)."""
        if call.sent is not None:
            self._core.cancel(call.sent, now)
        elif call in self._waiting.get(call.name, ()):
            self.cancel(call.name, call)
            self._core.complete(call, CANCELLED)

    def _disown(self, group: GroupId, name: Name) -> None:
        """Stop writing locally what a given-up write may still overwrite. Later writes then go
        through the core, which keeps them behind it."""
        cacher = self._cacher
        cache, key = name
        names = [name]
        if key == ALL:
            cacher.lines.invalidate(cache, group, ABOVE_ALL_VERSIONS)
            self._dirty.release_all(keep=True)
            names = [one for one in (*self._dirty.pending, *cacher.writes) if one[0] == cache]
        for one in names:
            self._dirty.release(one)
            if one in self._dirty.pending:
                self._dirty.pending[one].keep = False
            if one in cacher.writes:
                cacher.writes[one].number = 0  # ignores the grant in its response

    def send(self, now: float, force: bool = False, reading: int = 0) -> None:
        """Pass the writes and write-backs to the core."""
        while calls := self.pacer.take(now, force, reading):  # A refusal may resume others.
            for call in calls:
                if call.completed:  # it was cancelled
                    self.pacer.in_flight.discard(call)
                    continue
                try:
                    self._core.submit(call, now)
                except CoterieError as error:
                    self._core.complete(call, error)
        if self._dirty.unsent:
            self._send_write_backs(now)

    def _on_written(self, call: WriteRequest, sent: Call) -> None:
        call.sent = None
        self.pacer.in_flight.discard(sent)
        if type(sent.result) is Owned:  # Not before the write, when no node may have responded.
            self._follow_smallest_node()
        self._end_write(call.name, sent)
        result = sent.result
        if type(result) is Owned:
            result = Written(True, result.version)
        self._core.complete(call, result)
        if self._waiting:
            self._resume_waiting(call.name, result)

    def _end_write(self, name: Name, sent: Call) -> None:
        """Report a write to the cacher, with the written value if it is known here."""
        wrote: Any = sent.operation
        if self._core.closing or not wrote.number:
            return  # all lines were dropped, or it bypassed the cacher
        if type(wrote) in (Set, Add, Cas, WriteBack):
            result, value, ttl_us = sent.result, wrote.value, wrote.ttl_us
        else:
            result, value, ttl_us = None, b"", 0
        self._cacher.end_write(name, wrote.number, sent.group, result, value, ttl_us)

    # Calls that wait for a write of their line

    def wait(self, name: Name, call: Call) -> None:
        if self._waiting_count >= WAITING_MAX:
            raise Busy(
                f"{WAITING_MAX} calls are waiting for write-backs; wait for some to complete"
            )
        self._waiting_count += 1
        self._waiting.setdefault(name, []).append(call)

    def cancel(self, name: Name, call: Call) -> None:
        if call in self._waiting.get(name, ()):
            self._waiting[name].remove(call)
            self._waiting_count -= 1

    def _resume_waiting(self, name: Name, result: object) -> None:
        for call in self._waiting.pop(name, ()):
            self._waiting_count -= 1
            try:
                if isinstance(result, NO_RESPONSE_ERRORS):
                    raise Unavailable(f"an earlier write of this key got no response: {result}")
                self._resume(call, self._clock())
            except CoterieError as error:
                self._core.complete(call, error)

    # Write-back

    def flush(self, call: FlushRequest) -> None:
        self._dirty.release_all(keep=True)
        if names := {name for name in self._dirty.pending if name[0] == call.cache}:
            self._flushes[call] = names
        else:
            self._core.complete(call, None)

    def _send_write_backs(self, now: float) -> None:
        for operation in self._cacher.begin_write_backs(now):
            key = partition_key((operation.cache, operation.key))
            # The core admits these beyond its limit; `DIRTY_MAX` bounds them.
            self._core.submit(Call(PLUGIN, operation, key=key, done=self._on_written_back), now)

    def _on_written_back(self, sent: Call) -> None:
        wrote: Any = sent.operation
        name, result = (wrote.cache, wrote.key), sent.result
        self._cacher.end_write_back(name)
        self._end_write(name, sent)
        if not isinstance(result, Owned | Written):
            self._record_loss(name, str(unexpected(result)))
        elif type(result) is Written and not result.done:
            self._record_loss(name, _REFUSED)
        for call, names in list(self._flushes.items()):
            names.discard(name)
            if not names:
                del self._flushes[call]
                self._core.complete(call, None)
        self._resume_waiting(name, result)
        self.leave_when_clean(self._leaving)

    def _record_loss(self, name: Name, cause: str) -> None:
        cache, key = name
        error = self._lost.pop(cache, None) or DirtyLost(  # Another thread may take it to raise it.
            f"this client could not write back {key!r} to cache {cache!r}: {cause}. "
            "Write it again, and any others in this error's `keys`"
        )
        if len(error.keys) < LOST_KEYS_MAX:
            error.keys.append(key)
        self._lost[cache] = error

    def leave_when_clean(self, groups: list[GroupId]) -> None:
        """Give up the leases, but not before the last write-back: the home would refuse it."""
        self._leaving = groups
        while groups and not self._dirty.pending:
            self._leave(groups.pop(0))
