"""The backend of volatile caches: a private `CacheMachine`, which only a handover passes on.

Three rules take the place of the log:

- A write is applied only if a read round proves that no other home had served when it arrived.
  The round may be confirmed much later, since the write is lost with this home anyway.
- A version is the group's operation number plus an offset, from a block reserved in the log.
- A write is applied only in the term that it was first sent in, since only that home knows whether
  it is a retry, or by a home that was handed the results. Deletions are exempt: repeating one
  causes no more than a miss.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from ...common.term_stamp import has_stamp
from ...errors import Code
from ...plugin import Failure, Moment, Request, Result
from ...replica.commands import Window
from ...replica.idempotency import RecordTable, has_failed
from ...replica.replica import CLIENTS_MAX, NOT_AFTER_MAX_US, WINDOW_MAX
from ..memory import Memory
from ..messages import (
    BULK,
    HOME_CHANGED,
    READS_MAX,
    VALUES_LOST,
    Clear,
    Delete,
    DeleteMany,
    Expire,
    Name,
    Reserve,
    Reserved,
    Written,
)
from ..state.machine import CacheMachine
from ..state.table import Row
from .backend import (
    Backend,
    Callback,
    Fetch,
    Host,
    Write,
    decode_result,
    internal_command,
    query_machine,
)

BLOCK = 1 << 20
"""Versions reserved by one log entry. It adds those of a bulk write that begins with the last."""

EXPIRIES_MAX = 1_000
EXPIRY_PERIOD_US = 100_000

OTHER_TERM = Failure(
    Code.STALE_REQUEST,
    "the key's home changed during the write; the previous one may have applied it",
    (HOME_CHANGED,),
)
LOST_WITH_HOME = Failure(OTHER_TERM.code, OTHER_TERM.text, (HOME_CHANGED, VALUES_LOST))
LATE = Failure(Code.STALE_REQUEST, "the request has finished or expired")
CROWDED = Failure(Code.BUSY, "too many clients or unfinished writes at this partition; retry later")


class VolatileBackend(Backend):
    def __init__(self, home: Host, memory: Memory) -> None:
        self.machine = CacheMachine(memory.cleared, volatile=True)
        self.machine.settings = home.machine.settings
        self.machine.on_evicted = home.evicted
        self.offset = 0
        self.taken: set[str] = set()
        """The caches that have become durable since `first_term`. "" stands for deleted ones."""
        self.first_term = home.term
        """`windows` knows of every write that was applied from this term on."""
        self.windows: OrderedDict[int, Window] = OrderedDict()
        self.keyed = RecordTable(home.machine.keyed.shortfall)
        """Lost with the values, as the effects of its writes are."""
        self.on_changed: Callable[[Name], None] | None = None
        """Called for each write, eviction and expiry."""
        self._has_inherited = False
        """A handover may bring the values without the results of the writes that made them."""
        self._block_end = 0
        self._home = home
        self._port = home.port
        self._group = home.group
        self._memory = memory
        self._moment = Moment(hints=[])
        self._waiting: list[tuple[float, Write]] = []
        """Each with a clock reading from after its arrival."""
        self._preparing = False
        memory.machines.append(self.machine)

    def close(self) -> None:
        self.windows.clear()
        self._memory.release(self.machine)

    def adopt(self, machine: CacheMachine) -> None:
        """Take over the previous home's values, which `Memory` already counts."""
        self._memory.release(self.machine)
        self.machine = machine
        self._has_inherited = any(table.rows for table in machine.tables.values())
        machine.settings, machine.on_evicted = self._home.machine.settings, self._home.evicted
        for cache in [cache for cache in machine.tables if not machine.is_volatile(cache)]:
            self._change(Clear(cache))

    def take(self, cache: str) -> dict[str, bytes]:
        """Remove a cache and return its packed rows."""
        table = self.machine.tables.get(cache)
        rows = {} if table is None else dict(table.rows)
        self._change(Clear(cache))
        self.taken.add(cache)
        return rows

    def discard(self, cache: str) -> None:
        """Remove a cache whose settings were deleted."""
        self._change(Clear(cache))
        self.machine.evictions.pop(cache, None)
        self.taken.add("")

    def earlier_result(self, write: Write) -> Result | None:
        """The result of a write that was applied here before its cache was taken."""
        client, sequence = write.identity
        if (recorded := self._recorded(write.request, sequence)) is not None:
            return recorded
        window = self.windows.get(client)
        if window is None:
            return None
        return LATE if sequence < window.done_below else window.responses.get(sequence)

    def _recorded(self, request: Request, sequence: int) -> Result | None:
        if not request.keys or sequence not in request.keys:
            return None
        self.keyed.expire(self._port.log_time_us(self._group))
        data = self.keyed.find(request.keys[sequence])
        return None if data is None else decode_result(data)

    # Reads

    def lookup(self, name: Name, clock: float) -> Row | None:
        """Deadlines are on this node's monotonic clock."""
        row = self.machine.lookup(name)
        if row is None or 0 < row.deadline_us <= clock * 1e6:
            return None
        self.machine.tables[name[0]].mark_used(name[1])
        return row

    def read(self, fetch: Fetch) -> None:
        clock = self._port.clock()
        row = self.lookup(fetch.name, clock)
        if row is None:
            self._home.fill(fetch)
        else:
            ttl_us = row.deadline_us - int(clock * 1e6) if row.deadline_us else -1
            self._home.fill(fetch, row.version, row.value, ttl_us)

    def query(self, queries: list[tuple[Request, int]], began_at: float) -> int:
        self._moment.time_us = int(self._port.clock() * 1e6)  # Hides the expired keys.
        for request, position in queries:
            query_machine(self._home, self.machine, request, position)
        return len(queries)

    def peek(self, name: Name) -> Row | None:
        clock = self._port.clock()
        row = self.lookup(name, clock)
        if row is None or not row.deadline_us:
            return row
        left_us = row.deadline_us - int(clock * 1e6)
        return Row(row.version, row.value, self._port.real_time_us(self._group) + left_us)

    # Writes

    def write(self, write: Write) -> None:
        self._waiting.append((self._port.clock(), write))

    def write_now(
        self, request: Request, position: int, operation: Any, arrived_at: float | None = None
    ) -> Result | None:
        """Apply a write once. None if it must wait for versions or a read round."""
        clock = self._port.clock()
        if (arrived_at or clock) >= self._home.until or not self._has_versions():
            return None
        window = self._window(request)
        if isinstance(window, Failure):
            return window
        sequence = request.sequences[position]
        if sequence < window.done_below:
            return LATE
        result = window.responses.get(sequence)
        if result is None and request.keys:
            result = self._recorded(request, sequence)
        if result is not None:
            return result
        kind = type(operation)
        if not self._knows_term_of(request) and kind not in (Delete, DeleteMany, Clear):
            return OTHER_TERM if self._has_inherited else LOST_WITH_HOME
        if len(window.responses) >= WINDOW_MAX:
            return CROWDED
        self.offset += 1
        self._moment.number = self.latest_version()
        self._moment.time_us = int(clock * 1e6)
        result = self._change(operation)
        if kind in BULK:
            self.offset += len(operation.keys) - 1
        if kind is Delete and type(result) is Written:
            # It has a version even if the key was absent.
            result = Written(result.done, self._moment.number, head=result.head)
        window.responses[sequence] = result
        if request.keys and sequence in request.keys and not has_failed(operation, result):
            time_us = self._port.log_time_us(self._group)
            self.keyed.add(request.keys[sequence], msgspec.msgpack.encode(result), time_us)
        self._memory.evict()
        return result

    def latest_version(self) -> int:
        ahead = self.offset - self._home.machine.skipped
        return self._port.moment(self._group).number + max(0, ahead)

    def _has_versions(self) -> bool:
        return self._home.machine.skipped <= self.offset < self._block_end

    def _knows_term_of(self, request: Request) -> bool:
        stamp, term = request.not_after_us, self._home.term
        return has_stamp(stamp, term) or any(
            has_stamp(stamp, earlier) for earlier in range(self.first_term, term)
        )

    def propose_writes(self) -> None:
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, []
        for index, (arrived_at, write) in enumerate(waiting):
            result = self.write_now(write.request, write.position, write.operation, arrived_at)
            if result is None:
                self._waiting[:0] = waiting[index:]
                self._prepare()
                return
            self._home.written([write], [result])

    def _prepare(self) -> None:
        if self._preparing:
            return
        self._preparing = True
        if self._has_versions():
            self._home.read_barrier(self._on_round)
        else:
            token = Callback(self._home, self._on_reserved)
            self._port.propose(self._group, internal_command(Reserve(BLOCK + READS_MAX)), token)

    def _on_round(self, confirmed: bool) -> None:
        self._preparing = False
        if not confirmed:
            self._refuse(Failure(Code.BUSY, "the partition's leader has no majority; retry"))

    def _on_reserved(self, results: Sequence[Result] | Failure) -> None:
        self._preparing = False
        result = results if isinstance(results, Failure) else results[0]
        if isinstance(result, Reserved):
            self.offset, self._block_end = result.start, result.start + BLOCK
        else:
            self._refuse(result)

    def _refuse(self, failure: Result) -> None:
        waiting, self._waiting = self._waiting, []
        if not self._home.closed:
            self._home.written([write for _, write in waiting], [failure] * len(waiting))

    def _window(self, request: Request) -> Window | Failure:
        windows, time_us = self.windows, self._port.log_time_us(self._group)
        if not time_us <= request.not_after_us <= time_us + NOT_AFTER_MAX_US:
            return LATE
        window = windows.get(request.client)
        if window is None:
            while windows and next(iter(windows.values())).last_not_after_us < time_us:
                windows.popitem(last=False)
            if len(windows) >= CLIENTS_MAX:
                return CROWDED
            window = windows[request.client] = Window(request.client, responses={})
        if request.not_after_us > window.last_not_after_us:
            window.last_not_after_us = request.not_after_us
            windows.move_to_end(request.client)
        if request.done_below > window.done_below:
            window.forget_below(request.done_below)
        return window

    def _change(self, operation: Any) -> Result:
        before = self.machine.memory
        result = self.machine.apply(self._moment, operation)
        self._memory.volatile += self.machine.memory - before
        if self.on_changed is not None:
            if type(operation) is Expire:
                for cache, key, _ in operation.rows:
                    self.on_changed((cache, key))
            elif type(operation) in BULK:
                for key in operation.keys:
                    self.on_changed((operation.cache, key))
            else:
                self.on_changed((operation.cache, getattr(operation, "key", "")))
        return result

    # Expiry

    def deadline(self) -> float | None:
        next_us = self.machine.deadlines.next_us(EXPIRY_PERIOD_US)
        return None if next_us is None else (next_us + 1) / 1e6

    def on_deadline(self) -> None:
        due_at = self.deadline()
        if due_at is not None and due_at <= self._port.clock():
            self._moment.time_us = int(self._port.clock() * 1e6)
            self._change(Expire(tuple(self.machine.due(self._moment.time_us, EXPIRIES_MAX))))
