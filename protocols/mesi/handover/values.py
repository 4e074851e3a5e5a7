"""Copies a home's volatile values to its successor, one acknowledged chunk at a time.

Every row of the copy is current, unless its name is in `ValueSender.unconfirmed()`. The successor
drops those names, so a copy that is cut short at any point has misses but no outdated value.

The caches take turns, each with its most recently used values first, so such a copy keeps the most
useful ones. The successor puts each at the old end of its eviction queue, and changes at the other.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator

from ...plugin import NodeId
from ..home.home import Home
from ..memory import Memory
from ..messages import CopiedRow, HandoverAck, HandoverChunk, Name
from ..state.machine import CacheMachine
from ..state.table import Row

CHUNK_ROWS, CHUNK_BYTES = 1_000, 256 << 10

CHANGED_MAX = 100_000
"""If more changed names wait to be sent, their caches are dropped from the copy."""

PROBE_S = 0.1
"""A late chunk is followed by a probe (`protocols/common/resends.py`): an empty copy of the chunk
before it, which the successor acknowledges again."""

SILENCE_S = 1.2
"""The handover then goes on without an acknowledgement. A successor may pause for a second."""

DRIFT, DRIFT_MAX_US = 0.02, 120_000
"""TTLs are shortened by the drift during a handover, so that no expired value returns."""


class ValueSender:
    def __init__(self, home: Home, target: NodeId, attempt: int) -> None:
        self.acknowledged = 0
        """The number of chunks that the successor has stored."""
        self.skipped = 0
        """The values for which there was no time."""
        self._home = home
        self._volatile = home.backend.volatile
        self._target = target
        self._attempt = attempt
        tables = self._volatile.machine.tables
        self._uncopied = deque((cache, deque(table.rows)) for cache, table in tables.items())
        """Each cache's keys, least recently used first."""
        self._changed: OrderedDict[Name, None] = OrderedDict()
        self._in_flight: HandoverChunk | None = None
        self._first_sent_at = self._probe_at = 0.0
        self._is_due = self._has_probed = False
        self._ahead_us = 0
        """A lower bound on the successor's clock minus ours."""
        self._volatile.on_changed = self.on_changed

    def on_changed(self, name: Name) -> None:
        self._changed[name] = None
        self._changed.move_to_end(name)  # A value must follow the clear that preceded it.
        if len(self._changed) > CHANGED_MAX:
            self._changed = OrderedDict.fromkeys(_whole_caches(list(self._changed)))

    def close(self) -> None:
        self._volatile.on_changed = None

    def skip_rest(self) -> None:
        """Send only changes from now on."""
        self.skipped += sum(len(keys) for _, keys in self._uncopied)
        self._uncopied.clear()

    def is_behind(self, names: int, now: float) -> bool:
        """Whether it pays to wait, until at most so many changed `names` are left."""
        # Nothing depends on the empty first chunk unless values follow it.
        if self._in_flight is not None and (self.acknowledged or self._uncopied or self._changed):
            return now < self._first_sent_at + SILENCE_S
        return bool(self._uncopied) or len(self._changed) > names

    def unconfirmed(self) -> tuple[Name, ...]:
        """The names that may be outdated in the copy, or their whole caches if they are many."""
        names = list(self._changed)
        if self._in_flight is not None:  # A change to one of its `older` rows is in `_changed`.
            names += [*self._in_flight.removed, *(row[:2] for row in self._in_flight.rows)]
        return tuple(names if len(names) <= 4 * CHUNK_ROWS else _whole_caches(names))

    def on_ack(self, ack: HandoverAck) -> None:
        if self._in_flight is not None and ack.index == self._in_flight.index:
            self._in_flight = None
            self.acknowledged += 1
            self._ahead_us = ack.clock_us - int(self._home.port.clock() * 1e6)
        elif self._has_probed and ack.index == self.acknowledged - 1:
            self._is_due = True

    def send(self, now: float) -> None:
        # The first chunk is empty, and tells the successor to expect a `HandoverDone`.
        if self._in_flight is None and (self._uncopied or self._changed or not self.acknowledged):
            self._in_flight = self._next_chunk()
            self._first_sent_at, self._is_due = now, True
        chunk = self._in_flight
        if chunk is None or not (self._is_due or now >= self._probe_at):
            return
        self._has_probed = not self._is_due
        if self._has_probed:
            chunk = HandoverChunk(chunk.group, chunk.term, chunk.attempt, max(0, chunk.index - 1))
        self._is_due, self._probe_at = False, now + PROBE_S
        self._home.port.send(self._target, chunk)

    def _next_chunk(self) -> HandoverChunk:
        home, machine = self._home, self._volatile.machine
        clock_us, size = int(home.port.clock() * 1e6), 0
        removed: list[Name] = []
        rows: list[CopiedRow] = []
        older: list[CopiedRow] = []
        for name, is_older in self._take_names() if self.acknowledged else ():
            row = machine.lookup(name)
            if row is None or 0 < row.deadline_us <= clock_us:
                removed.append(name)
            else:
                copied = (*name, row.version, row.value, self._deadline_us(row, clock_us))
                (older if is_older else rows).append(copied)
                size += len(row.value)
            if len(rows) + len(older) + len(removed) >= CHUNK_ROWS or size >= CHUNK_BYTES:
                break
        index = self.acknowledged
        return HandoverChunk(
            home.group, home.term, self._attempt, index, tuple(removed), tuple(rows), tuple(older)
        )

    def _take_names(self) -> Iterator[tuple[Name, bool]]:
        """Yield each name, and whether it was used before all that its cache has in the copy."""
        while self._changed:
            yield self._changed.popitem(last=False)[0], False
        while self._uncopied:
            cache, keys = self._uncopied.popleft()
            key = keys.pop()
            if keys:
                self._uncopied.append((cache, keys))
            yield (cache, key), True

    def _deadline_us(self, row: Row, clock_us: int) -> int:
        if not row.deadline_us:
            return 0
        drift_us = min(DRIFT_MAX_US, int((row.deadline_us - clock_us) * DRIFT))
        return max(1, row.deadline_us + self._ahead_us - drift_us)


def _whole_caches(names: list[Name]) -> list[Name]:
    return list({(cache, ""): None for cache, _ in names})


class ValueReceiver:
    """The copy counts towards the node's memory limit, and is evicted like any volatile values."""

    def __init__(self, memory: Memory) -> None:
        self.stored = 0
        """The number of chunks."""
        self.machine = CacheMachine(memory.cleared, volatile=True)
        self._memory = memory
        memory.machines.append(self.machine)

    def on_chunk(self, chunk: HandoverChunk) -> bool:
        """Store the next chunk. True if this one is to be acknowledged."""
        if chunk.index == self.stored:
            self.stored += 1
            self.apply(chunk.removed, chunk.rows, chunk.older)
        return chunk.index < self.stored

    def apply(
        self,
        removed: tuple[Name, ...],
        rows: tuple[CopiedRow, ...] = (),
        older: tuple[CopiedRow, ...] = (),
    ) -> None:
        machine, before = self.machine, self.machine.memory
        for name in removed:
            machine.discard(name)
        for cache, key, version, value, deadline_us in rows:
            machine.insert((cache, key), Row(version, value, deadline_us))
        for cache, key, version, value, deadline_us in older:
            if machine.lookup((cache, key)) is None:  # Otherwise it came as a change.
                machine.insert((cache, key), Row(version, value, deadline_us))
                machine.tables[cache].mark_oldest(key)
        self._memory.volatile += machine.memory - before
        self._memory.evict()
