"""Lock listings, the wait-for graph and lock watches."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import NamedTuple, TypeVar

from ...protocols.lock.messages import (
    ForceRelease,
    ForceReleased,
    Graph,
    GraphEdges,
    ListLocks,
    LockEvents,
    LockState,
    LockStates,
    Watch,
)
from ...protocols.plugin import Message
from ..arguments import check_name, check_string
from ..core.core import Call
from ..core.policy import LINGER_US
from ..errors import expect
from ..runtime.channel import Channel
from ..runtime.long_polls import long_poll

T = TypeVar("T")
FORCED_MAX = 1_000
"""Holders revoked per command."""

ENDING_KINDS = ("released", "expired", "forced", "aborted")
"""The events that end a held claim."""


class Claimant(NamedTuple):
    """A holder or waiter: its client name, session id, claim number and mode."""

    client: str
    session: int
    number: int
    mode: str


class LockInfo(NamedTuple):
    """A lock's state, from `Client.locks`. `mode` and `token` are those of its holders.

    Each holder and waiter has a `client`, `session`, claim `number` and `mode`.

    ```python
    for lock in client.locks("orders/"):
        print(lock.name, [holder.client for holder in lock.holders])
    ```
    """

    name: str
    mode: str
    holders: list[Claimant]
    waiters: list[Claimant]
    token: int


class LockEvent(NamedTuple):
    """A change to a lock, from `Client.watch_locks`.

    `kind` is "granted", "released", "waiting", "withdrawn", "upgraded", "downgraded", "aborted"
    (deadlock victim), "expired" (session or timeout ended), "forced" or "listed". Each current
    holder is "listed" when the stream starts. `number` is the claim number; `token` is 0 if the
    claim is not held.

    A stream that falls far behind skips events. It then reports the holders that have left as
    "released" and the waiters as "withdrawn", and lists the current holders again.

    ```python
    for event in client.watch_locks("orders/"):
        print(event.kind, event.name, event.client)
    ```
    """

    kind: str
    name: str
    client: str
    session: int
    number: int
    token: int


class Wait(NamedTuple):
    """An edge of the wait-for graph: owner `waiter` waits for owner `holder` on the lock `name`.

    An owner is a transaction, a thread or task, or a single claim. Later owners have higher ids.

    ```python
    for wait in client.wait_graph():
        print(wait.waiter, "waits for", wait.holder, "on", wait.name)
    ```
    """

    waiter: int
    holder: int
    name: str


class Owner(NamedTuple):
    """A vertex of the wait-for graph."""

    number: int
    client: str
    session: int
    transaction: bool


class LockInspector:
    """Queries and administers the cluster's lock table."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    async def locks(self, prefix: str) -> list[LockInfo]:
        check_string("a prefix", prefix, "omit it for all locks")
        return (await self.listed(prefix))[0]

    async def listed(self, prefix: str) -> tuple[list[LockInfo], int]:
        """Return the locks, and the revision to watch from so that no event is missed."""
        found: list[LockInfo] = []
        after, more, revision = "", True, -1
        while more:
            states = await self._request(ListLocks(prefix, after), LockStates)
            if revision < 0:
                revision = states.revision  # the first page's: later changes are replayed
            found += [_info(state) for state in states.locks]
            more = states.more and bool(states.locks)
            after = found[-1].name if found else ""
        return found, revision

    async def graph(self) -> tuple[list[Wait], list[Owner]]:
        edges = await self._request(Graph(), GraphEdges)
        return [Wait(*edge) for edge in edges.edges], [Owner(*owner) for owner in edges.owners]

    async def force_release(self, name: str) -> bool:
        check_name(name)
        taken = False
        while True:
            released = await self._request(ForceRelease(name), ForceReleased)
            taken = taken or bool(released.holders)
            if len(released.holders) < FORCED_MAX:
                return taken

    async def events(self, prefix: str, after: int) -> LockEvents:
        query = Watch(prefix, after, LINGER_US)
        return await long_poll(self._channel, "lock", query, LockEvents, _has_news)

    async def _request(self, request: Message, kind: type[T]) -> T:
        return expect(await self._channel.request(Call("lock", request)), kind)


class Watcher(AsyncIterator[LockEvent]):
    """The `watch_locks` stream. It lists the locks again if the cluster has dropped events."""

    def __init__(self, inspector: LockInspector, prefix: str) -> None:
        check_string("a prefix", prefix, "omit it for all locks")
        self._inspector = inspector
        self._prefix = prefix
        self._revision: int | None = None
        self._ready: deque[LockEvent] = deque()
        self._open: dict[tuple[str, int], LockEvent] = {}
        """By lock and claim number, the last event of each claim whose end is not yet reported."""

    async def __anext__(self) -> LockEvent:
        while not self._ready:
            if self._revision is None:
                locks, start = await self._inspector.listed(self._prefix)
                events = self._ended_in_gap(locks)
                events += [_listed(lock, holder) for lock in locks for holder in lock.holders]
                self._revision = start
            else:
                batch = await self._inspector.events(self._prefix, self._revision)
                events = [LockEvent(*event) for event in batch.events if batch.complete]
                self._revision = batch.revision if batch.complete else None
            self._ready += events  # no call since `_revision` was set, so no interrupt either
        self._note(self._ready[0])
        return self._ready.popleft()

    def _note(self, event: LockEvent) -> None:
        # A withdrawn upgrade has a token, and its claim is still held.
        if event.kind in ENDING_KINDS or (event.kind == "withdrawn" and not event.token):
            self._open.pop((event.name, event.number), None)
        else:
            self._open[event.name, event.number] = event

    def _ended_in_gap(self, locks: list[LockInfo]) -> list[LockEvent]:
        """Return an ending event for each reported claim that the listing does not have."""
        listed = {(lock.name, one.number) for lock in locks for one in lock.holders + lock.waiters}
        return [
            event._replace(kind="released" if event.token else "withdrawn")
            for claim, event in self._open.items()
            if claim not in listed
        ]


def _has_news(batch: LockEvents) -> bool:
    return bool(batch.events) or not batch.complete


def _listed(lock: LockInfo, holder: Claimant) -> LockEvent:
    return LockEvent("listed", lock.name, holder.client, holder.session, holder.number, lock.token)


def _info(state: LockState) -> LockInfo:
    return LockInfo(
        state.name,
        "shared" if state.shared else "exclusive",
        [_claimant(*holder) for holder in state.holders],
        [_claimant(*waiter) for waiter in state.waiters],
        state.token,
    )


def _claimant(client: str, session: int, number: int, shared: bool) -> Claimant:
    return Claimant(client, session, number, "shared" if shared else "exclusive")
