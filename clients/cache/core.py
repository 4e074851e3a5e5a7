"""The pure client side of caches: reads at a node, writes at homes, and the near cacher.

The law: a near cache is the same cacher that nodes have; what it must tell a home leaves with the
turn in which it came to know it. A write by this client lets go of its own line before it leaves,
so that no read here that begins after it returned is answered by what it replaced.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice

import msgspec

from ...protocols.errors import Code
from ...protocols.mesi.cacher import SILENT, Cacher
from ...protocols.mesi.eviction import Shelf
from ...protocols.mesi.messages import (
    READS_MAX,
    Add,
    Attend,
    Attended,
    Cas,
    Given,
    Invalidate,
    Name,
    Read,
    ReadMany,
    Set,
    Wants,
    topic,
)
from ...protocols.plugin import Failure, GroupId, Hint, Message, NodeId, Query, Result
from ..core.core import Core
from ..core.reads import NodeReads, ReadRequest
from ..core.records import Call
from ..errors import CLOSED, Busy, CoterieError, Unavailable

PLUGIN = "mesi"
SAID_LATER = (Code.NOT_LEADER, Code.LEADER_LOST, Code.UNKNOWN_GROUP, Code.BUSY)
"""A home that was not asked well is asked again by the cacher itself."""

SHELVES_MAX = 1_000
"""A client has near lines of so many caches, of those opened last: there are programs with a cache
for each of their users."""


class WriteRequest(Call, eq=False, kw_only=True):
    """A write of the line `name` by a client that has a near cache of it; `key` decides its
    partition. (Without one, a plain `Call` goes to the home.)"""

    plugin: str = PLUGIN
    name: Name


class CacheClientPlugin:
    """The attendant of the plugin "mesi"."""

    plugin = PLUGIN

    def __init__(
        self,
        core: Core,
        clock: Callable[[], float],
        given: Sequence[str],
        source: random.Random,
        timeout_s: float,
    ) -> None:
        self._core = core
        self._clock = clock
        self._timeout_s = timeout_s
        self._reads = NodeReads(core, PLUGIN, given, source, timeout_s)
        self.cacher: Cacher | None = None
        """There is one as soon as something is to be kept near."""
        self._shelves: dict[str, Shelf] = {}
        core.subscriptions.listen(PLUGIN, self._heard)

    def shelf(self, cache: str, lines: int) -> Shelf:
        """The near lines of a cache, at least so many. They are there as long as they have a
        capacity."""
        if self.cacher is None:
            name = str(self._core.client)
            self.cacher = Cacher(name, self._clock, self._group_of, self._timeout_s)
        self._core.subscriptions.topics[topic(cache)] = None
        self._shelves.pop(cache, None)
        shelf = self._shelves[cache] = self.cacher.shelf(cache, lines)
        if len(self._shelves) > SHELVES_MAX:
            busy = self.cacher.under_way()
            idle = (one for one in self._shelves if one not in busy and one != cache)
            for oldest in list(islice(idle, len(self._shelves) - SHELVES_MAX)):
                self.cacher.unshelve(oldest)
                del self._shelves[oldest], self._core.subscriptions.topics[topic(oldest)]
        return shelf

    def _group_of(self, name: Name) -> GroupId:
        return self._core.group_of(partition_key(name))

    # Calls

    def submit(self, call: Call, now: float) -> None:
        """Take on a read or a write. Raises `Busy`, or `CoterieError` once closed."""
        if self._core.closing:
            raise CoterieError(CLOSED)
        if isinstance(call, WriteRequest):
            self._write(call, now)
            return
        assert isinstance(call, ReadRequest)
        if call.name is None:
            self._reads.submit(call, now)
        else:
            assert self.cacher is not None
            self.cacher.read(call.name, call, now, bounded=call.bounded)
            self._answer()

    def _write(self, call: WriteRequest, now: float) -> None:
        cacher = self.cacher
        assert cacher is not None
        number = cacher.begin_write(call.name, now)
        operation = msgspec.structs.replace(call.operation, number=number)
        sent = Call(PLUGIN, operation, key=call.key, done=partial(self._written, call, number))
        try:
            self._core.submit(sent, now)
        except CoterieError:
            self._end_write(call, number, sent)
            raise

    def _written(self, call: WriteRequest, number: int, sent: Call) -> None:
        self._end_write(call, number, sent)
        self._core.complete(call, sent.result)

    def _end_write(self, call: WriteRequest, number: int, sent: Call) -> None:
        """Of what these operations wrote the value is known here, and may be kept."""
        if self._core.closing:
            return  # all was let go
        assert self.cacher is not None
        wrote = sent.operation
        if isinstance(wrote, Set | Add | Cas):
            result, value, ttl_us = sent.result, wrote.value, wrote.ttl_us
        else:
            result, value, ttl_us = None, b"", 0
        self.cacher.end_write(call.name, number, sent.group, result, value, ttl_us)

    def cancel(self, call: Call, now: float) -> None:
        """Nobody waits for it any more. A write goes on."""
        if type(call) is ReadRequest:
            if call.name is None:
                self._reads.cancel(call)
            elif self.cacher is not None:
                self.cacher.cancel(call.name, call)

    # What comes

    def on_notification(self, hint: Hint, now: float) -> None:
        if type(hint) is Given and self.cacher is not None:
            self.cacher.granted(hint.group, hint.grants)
            self._answer()

    def _heard(self, publisher: NodeId, message: Message, now: float) -> None:
        if type(message) is Invalidate and self.cacher is not None:
            self.cacher.invalidated(message)

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        if self.cacher is not None:
            self.cacher.led(group)

    def _attended(self, number: int, sent: Call) -> None:
        """A home answered. What got lost the cacher asks for again by itself."""
        cacher, result = self.cacher, sent.result
        assert cacher is not None
        if type(result) is Attended:
            cacher.granted(sent.group, result.grants)
        elif type(result) is Failure and result.code not in SAID_LATER:
            cacher.refused(number, result)
        self._answer()

    def _answer(self) -> None:
        assert self.cacher is not None
        answered, self.cacher.answered = self.cacher.answered, []
        for call, result in answered:
            self._core.complete(call, self._silence() if result is SILENT else result)

    def _silence(self) -> Unavailable:
        since = self._clock() - self._timeout_s
        return Unavailable(self._core.nodes.silence(self._timeout_s, since, "answer"))

    # Turns and time

    def flush(self, now: float) -> None:
        self._reads.flush(now)
        cacher = self.cacher
        if cacher is None:
            return
        for group, wants in cacher.flush(now):
            if not wants.fetches and not wants.renew:
                self._core.send_oneway(group, PLUGIN, Attend(wants))
                continue
            attend = Call(PLUGIN, Attend(wants), group=group)
            attend.done = partial(self._attended, wants.number)
            try:
                self._core.submit(attend, now)
            except Busy:
                continue  # the same as lost on the way: it is asked again
        if cacher.flights and not self._core.partitions:
            self._core.keepalive_soon(1)  # lets the core find out how many there are

    def groups(self) -> Iterable[GroupId]:
        """None: leases are renewed in the cacher's own time."""
        return ()

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        return None

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        """There are no beats to answer."""

    def deadline(self) -> float | None:
        times = [self._reads.deadline()]
        if self.cacher is not None:
            times.append(self.cacher.deadline())
        return min((time for time in times if time is not None), default=None)

    def on_deadline(self, now: float) -> None:
        self._reads.on_deadline(now)
        if self.cacher is not None:
            self.cacher.on_deadline(now)
            self._answer()

    # The end

    def close(self, now: float) -> None:
        """Tell the homes that nothing is held here any more, so that no write waits for us."""
        self._reads.close()
        cacher = self.cacher
        if cacher is None:
            return
        for flight in list(cacher.flights.values()):
            for waiter in flight.waiters:
                if isinstance(waiter.who, Call):
                    self._core.complete(waiter.who, CoterieError(CLOSED))
        groups = cacher.groups()
        self.forget()
        for group in groups:
            cacher.number += 1
            with contextlib.suppress(Busy):  # then the lease runs out
                self._core.submit(Call(PLUGIN, Attend(Wants(cacher.number, 0)), group=group), now)

    def forget(self) -> None:
        """Let go of everything, in this process: no thread may find a line any more."""
        if self.cacher is not None:
            for shelf in self._shelves.values():
                shelf.lines.clear()
            self.cacher.drop()


def partition_key(name: Name) -> str:
    """What decides the partition of a line."""
    return f"{name[0]}/{name[1]}"


def node_read(cache: str, key: str, bounded: bool) -> ReadRequest:
    """A read at a node."""
    return ReadRequest(operation=Read(cache, key, bounded))


def node_read_many(cache: str, keys: Sequence[str], bounded: bool) -> list[ReadRequest]:
    """The same of many keys, in their order."""
    parts = [keys[start : start + READS_MAX] for start in range(0, len(keys), READS_MAX)]
    return [ReadRequest(operation=ReadMany(cache, tuple(part), bounded)) for part in parts]


def near_read(name: Name, bounded: bool) -> ReadRequest:
    """A read by the near cache."""
    return ReadRequest(operation=Read(*name), name=name, bounded=bounded)
