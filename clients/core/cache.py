"""The sans-I/O client plugin for caches: reads at a node, writes at homes, and the near cache.

The near cache is the same `Cacher` that nodes use; its messages to a home are sent in the turn that
produces them. A write drops this client's own copy of the line before it is sent, so a later read
here never returns the old value.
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
from ...protocols.mesi.eviction import LruCache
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
from ..errors import CLOSED, Busy, CoterieError, Unavailable
from .core import Core
from .reads import NodeReads, ReadRequest
from .records import Call

PLUGIN = "mesi"
RETRIED_BY_CACHER = (Code.NOT_LEADER, Code.LEADER_LOST, Code.UNKNOWN_GROUP, Code.BUSY)
"""The cacher itself retries after these failures."""

NEAR_CACHES_MAX = 1_000
"""Only this many recently opened caches keep a near cache. Some programs open one per user."""


class WriteRequest(Call, eq=False, kw_only=True):
    """A write to the line `name` through a near cache. Without one, a write is a plain `Call`."""

    plugin: str = PLUGIN
    name: Name


class CacheClientPlugin:
    """Implements `ClientPlugin` for caches."""

    plugin = PLUGIN

    def __init__(
        self,
        core: Core,
        clock: Callable[[], float],
        endpoints: Sequence[str],
        source: random.Random,
        timeout_s: float,
    ) -> None:
        self._core = core
        self._clock = clock
        self._timeout_s = timeout_s
        self._reads = NodeReads(core, PLUGIN, endpoints, source, timeout_s)
        self.cacher: Cacher | None = None
        """Created with the first near cache."""
        self._lrus: dict[str, LruCache] = {}
        core.subscriptions.listen(PLUGIN, self._on_published)

    def open_lru(self, cache: str, lines: int) -> LruCache:
        """Return a cache's near cache, with space for at least `lines`. Its capacity drops to 0 if
        it is evicted."""
        if self.cacher is None:
            name = str(self._core.client)
            self.cacher = Cacher(name, self._clock, self._group_of, self._timeout_s)
        self._core.subscriptions.topics[topic(cache)] = None
        self._lrus.pop(cache, None)
        lru = self._lrus[cache] = self.cacher.open_lru(cache, lines)
        if len(self._lrus) > NEAR_CACHES_MAX:
            busy = self.cacher.busy_caches()
            idle = (one for one in self._lrus if one not in busy and one != cache)
            for oldest in list(islice(idle, len(self._lrus) - NEAR_CACHES_MAX)):
                self.cacher.remove_lru(oldest)
                del self._lrus[oldest], self._core.subscriptions.topics[topic(oldest)]
        return lru

    def _group_of(self, name: Name) -> GroupId:
        return self._core.group_of(partition_key(name))

    # For any thread

    def home_read(self, cache: str, key: str, bounded: bool) -> ReadRequest:
        """Build a read at the key's home if that is possible, or else at a node's cache."""
        home, query = self._reads.homes.route(cache, key, bounded)
        return ReadRequest(operation=query, home=home)

    def home_read_many(self, cache: str, keys: Sequence[str], bounded: bool) -> list[ReadRequest]:
        """As `home_read`, with one read per node and `READS_MAX` keys."""
        route = self._reads.homes.route_many
        return [
            ReadRequest(operation=query, home=home)
            for start in range(0, len(keys), READS_MAX)
            for home, query in route(cache, keys[start : start + READS_MAX], bounded)
        ]

    def endpoint_for(self, call: ReadRequest) -> str | None:
        """Return where a read would be sent, or None if it must go through `submit`."""
        return self._reads.endpoint_for(call) if call.name is None else None

    # Calls

    def submit(self, call: Call, now: float) -> None:
        """Accept a read or write. Raises `Busy`, or `CoterieError` after `close`."""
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
            self._complete_reads()

    def _write(self, call: WriteRequest, now: float) -> None:
        cacher = self.cacher
        assert cacher is not None
        number = cacher.begin_write(call.name, now)
        operation = msgspec.structs.replace(call.operation, number=number)
        sent = Call(PLUGIN, operation, key=call.key, done=partial(self._on_written, call, number))
        try:
            self._core.submit(sent, now)
        except CoterieError:
            self._end_write(call, number, sent)
            raise

    def _on_written(self, call: WriteRequest, number: int, sent: Call) -> None:
        self._end_write(call, number, sent)
        self._core.complete(call, sent.result)

    def _end_write(self, call: WriteRequest, number: int, sent: Call) -> None:
        """Report a write to the cacher, with the written value if it is known here."""
        if self._core.closing:
            return  # all lines were dropped
        assert self.cacher is not None
        wrote = sent.operation
        if isinstance(wrote, Set | Add | Cas):
            result, value, ttl_us = sent.result, wrote.value, wrote.ttl_us
        else:
            result, value, ttl_us = None, b"", 0
        self.cacher.end_write(call.name, number, sent.group, result, value, ttl_us)

    def cancel(self, call: Call, now: float) -> None:
        """Abandon a read. A write keeps running."""
        if type(call) is ReadRequest:
            if call.name is None:
                self._reads.cancel(call)
            elif self.cacher is not None:
                self.cacher.cancel(call.name, call)

    # Responses and notifications

    def on_notification(self, hint: Hint, now: float) -> None:
        if type(hint) is Given and self.cacher is not None:
            self.cacher.granted(hint.group, hint.grants)
            self._complete_reads()

    def _on_published(self, publisher: NodeId, message: Message, now: float) -> None:
        if type(message) is Invalidate and self.cacher is not None:
            self.cacher.invalidated(message)

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        if self.cacher is not None:
            self.cacher.led(group)

    def _on_home_response(self, number: int, sent: Call) -> None:
        """Handle a home's response. The cacher itself retries lost requests."""
        cacher, result = self.cacher, sent.result
        assert cacher is not None
        if type(result) is Attended:
            cacher.granted(sent.group, result.grants)
        elif type(result) is Failure and result.code not in RETRIED_BY_CACHER:
            cacher.refused(number, result)
        self._complete_reads()

    def _complete_reads(self) -> None:
        assert self.cacher is not None
        answered, self.cacher.answered = self.cacher.answered, []
        for call, result in answered:
            self._core.complete(call, self._timeout_error() if result is SILENT else result)

    def _timeout_error(self) -> Unavailable:
        since = self._clock() - self._timeout_s
        return Unavailable(self._core.nodes.silence(self._timeout_s, since, "answer"))

    # Flushing and timers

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
            attend.done = partial(self._on_home_response, wants.number)
            try:
                self._core.submit(attend, now)
            except Busy:
                continue  # retried like a lost request
        if cacher.flights and not self._core.partitions:
            self._core.keepalive_soon(1)  # makes the core discover the partition count

    def groups(self) -> Iterable[GroupId]:
        """Request no keepalives: the cacher renews its leases on its own schedule."""
        return ()

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        return None

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        """Never called, because this plugin sends no keepalives."""

    def deadline(self) -> float | None:
        if self.cacher is None:
            return self._reads.deadline()
        times = (self._reads.deadline(), self.cacher.deadline())
        return min((time for time in times if time is not None), default=None)

    def on_deadline(self, now: float) -> None:
        self._reads.on_deadline(now)
        if self.cacher is not None:
            self.cacher.on_deadline(now)
            self._complete_reads()

    # Shutdown

    def close(self, now: float) -> None:
        """Release all leases, so that no writer waits for this client."""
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
            with contextlib.suppress(Busy):  # the lease then expires
                self._core.submit(Call(PLUGIN, Attend(Wants(cacher.number, 0)), group=group), now)

    def forget(self) -> None:
        """Drop all lines locally, so that no thread can read them."""
        if self.cacher is not None:
            for lru in self._lrus.values():
                lru.lines.clear()
                lru.capacity = 0  # cache objects then open a new one
            self.cacher.drop()


def partition_key(name: Name) -> str:
    """Return the string that is hashed to select a line's partition."""
    return f"{name[0]}/{name[1]}"


def node_read(cache: str, key: str, bounded: bool) -> ReadRequest:
    return ReadRequest(operation=Read(cache, key, bounded))


def node_read_many(cache: str, keys: Sequence[str], bounded: bool) -> list[ReadRequest]:
    """Build batched reads of `keys` at a node, in order."""
    parts = [keys[start : start + READS_MAX] for start in range(0, len(keys), READS_MAX)]
    return [ReadRequest(operation=ReadMany(cache, tuple(part), bounded)) for part in parts]


def near_read(name: Name, bounded: bool) -> ReadRequest:
    return ReadRequest(operation=Read(*name), name=name, bounded=bounded)
