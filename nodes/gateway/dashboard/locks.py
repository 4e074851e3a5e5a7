"""Locks, the wait-for graph and deadlock victims, read from this node's replica of group 0."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from time import monotonic
from typing import Literal, cast

import msgspec

from ....clients.core.core import Call
from ....clients.errors import LockLost, Unavailable, expect
from ....protocols.lock.claims import Claim
from ....protocols.lock.deadlock import owner_id
from ....protocols.lock.granting import STEP
from ....protocols.lock.inspection import wait_edges
from ....protocols.lock.messages import ForceRelease, ForceReleased
from ....protocols.lock.table import LockTable
from ....protocols.plugin import CONTROL
from ....protocols.raft.plugin import Raft
from ....protocols.session.machine import SessionTable
from ....protocols.users.rules import LOCK, READ, Rights
from ...access.redaction import HIDDEN
from ...engine.engine import Engine
from ..cluster import Cluster
from ..http.routing import Request
from ..routes.queries import Affected, Count, Limit, Named, view
from .listing import Listing, select

CLAIMS_LISTED = 3
EDGES_PER_LOCK = 6


class LockListing(Listing):
    sort: Literal["name", "waiters", "age"] = "name"


_CHANGED_HANDS = "the lock has changed hands, so it was not released; check it again"


class LockQuery(Named):
    offset: Count = 0
    limit: Limit = 50


class ReleaseQuery(Named):
    token: Count | msgspec.UnsetType = msgspec.UNSET


class GraphQuery(msgspec.Struct):
    search: str = ""
    limit: Limit = 24


class ClaimRow(msgspec.Struct):
    """`age` is the seconds held or waited. With `older` it is only a lower bound."""

    client: str
    session: int
    owner: int
    mode: Literal["shared", "exclusive", "upgrading"]
    age: float
    older: bool


class LockRow(msgspec.Struct):
    """`holders` and `waiters` may be fewer than their counts."""

    name: str
    token: int
    holder_count: int
    waiter_count: int
    holders: list[ClaimRow]
    waiters: list[ClaimRow]


class LockPage(msgspec.Struct):
    """`current` is false while this node knows no leader. Poll at most every `refresh` seconds."""

    items: list[LockRow]
    total: int
    current: bool
    refresh: float


class WaitEdge(msgspec.Struct):
    """`blocker` holds the lock, or is `queued` for it ahead of `waiter`."""

    lock: str
    waiter: ClaimRow
    blocker: ClaimRow
    queued: bool


class Victim(msgspec.Struct):
    """`locks` formed the cycle, `age` seconds ago."""

    client: str
    owner: int
    age: float
    locks: list[str]


class WaitGraph(msgspec.Struct):
    """The longest waits come first. `more` means that edges were left out."""

    edges: list[WaitEdge]
    more: bool
    victims: list[Victim]


class LocalReplica:
    """Group 0 at this node. Tables are looked up on each use, because a snapshot replaces them."""

    def __init__(self, engine: Engine | None) -> None:
        self._engine = engine
        self._seen = (-1, 0.0)

    @property
    def engine(self) -> Engine:
        if self._engine is None:
            raise Unavailable("this gateway runs without a node; ask a node's HTTP port")
        return self._engine

    def machine(self, name: str) -> object:
        """Return a table of group 0 that the node frees while it receives a snapshot."""
        if cast(Raft, self.engine.log).groups[CONTROL].is_unloaded:
            raise Unavailable("this node is catching up with group 0; retry, or ask another node")
        return self.engine.replicas[CONTROL].machines[name]

    @property
    def locks(self) -> LockTable:
        table = self.machine("lock")
        assert isinstance(table, LockTable)
        return table

    @property
    def sessions(self) -> SessionTable:
        table = self.engine.replicas[CONTROL].machines["session"]
        assert isinstance(table, SessionTable)
        return table

    @property
    def members(self) -> list[str]:
        configuration = self.engine.log.configuration()
        return sorted(member.node for member in configuration.members) if configuration else []

    def freshness(self, names: int) -> tuple[bool, float]:
        """Whether this node knows a leader, and the seconds between listings of so many names."""
        leader, _ = self.engine.log.leader(CONTROL)
        return bool(leader), max(2.0, names / 10_000)

    def now_us(self) -> int:
        """Log time. A follower's moves only with new entries, so it is extrapolated."""
        time_us = self.engine.log.log_time_us(CONTROL)
        if time_us != self._seen[0]:
            self._seen = time_us, monotonic()
        return time_us + int((monotonic() - self._seen[1]) * 1e6)


class LockViews:
    def __init__(self, cluster: Cluster, replica: LocalReplica) -> None:
        self._cluster = cluster
        self._replica = replica

    @view("GET /api/locks")
    async def page(self, query: LockListing, rights: Rights) -> LockPage:
        """Search, sort and page locks."""
        index = self._replica.locks.index
        holders, waits, upgrading = index.holders, index.waits, index.upgrading
        names = [*holders, *(name for name in waits if name not in holders)]
        values: dict[str, Callable[[str], float]] = {
            "waiters": lambda name: len(waits.get(name, ())) + len(upgrading.get(name, ())),
            "age": lambda name: -_first(holders.get(name)),
        }
        page, total = await select(names, values.get(query.sort), query, rights, LOCK)
        rows = [self._lock(name, 0, CLAIMS_LISTED) for name in page]
        return LockPage(rows, total, *self._replica.freshness(len(names)))

    @view("GET /api/lock")
    async def one(self, query: LockQuery, rights: Rights) -> LockRow:
        """A lock's holders and waiters, with ages."""
        await self._cluster.lock(query.name)  # the leader checks the caller's rules
        return self._lock(query.name, query.offset, query.limit)

    @view("GET /api/waits")
    async def graph(self, query: GraphQuery, rights: Rights) -> WaitGraph:
        """The wait-for graph and deadlock victims."""
        index = self._replica.locks.index
        names, total = await select(
            list(index.waits | index.upgrading),
            lambda name: _first(index.waits.get(name) or index.upgrading.get(name)),
            Listing(query.search, limit=query.limit),
            rights,
            LOCK,
        )
        edges: list[WaitEdge] = []
        more = total > len(names)
        for name in names:
            room = min(EDGES_PER_LOCK, query.limit - len(edges))
            found = list(islice(wait_edges(index, name), room + 1))
            more |= len(found) > room
            edges += [
                WaitEdge(name, self._claim(wait, True), self._claim(other), not other.token)
                for wait, other in found[:room]
            ]
        return WaitGraph(edges, more, self._victims(rights))

    @view("POST /api/lock/release")
    async def release(self, query: ReleaseQuery, request: Request) -> Affected:
        """Release a lock by force."""
        token = 0
        if query.token is not msgspec.UNSET:
            found = await self._cluster.lock(query.name)
            if not query.token or [lock.token for lock in found.locks] != [query.token]:
                raise LockLost(_CHANGED_HANDS)
            token = query.token  # The lock may change hands before the release too.
        channel = self._cluster.channel(request)
        count, revoked = 0, STEP
        while revoked == STEP:  # one command revokes at most this many
            result = await channel.request(Call("lock", ForceRelease(query.name, token)))
            revoked = len(expect(result, ForceReleased).holders)
            count += revoked
        if token and not count:
            raise LockLost(_CHANGED_HANDS)
        return Affected(count)

    def _victims(self, rights: Rights) -> list[Victim]:
        resolver, now_us, victims = self._replica.locks.resolver, self._replica.now_us(), []
        for (time_us, owner, cycle), client in zip(resolver.victims, resolver.clients, strict=True):
            if rights.allows(LOCK, READ, cycle[0][2]):  # the lock that the victim waited for
                locks = [name if rights.allows(LOCK, READ, name) else HIDDEN for *_, name in cycle]
                victims.append(Victim(client, owner, max(0, now_us - time_us) / 1e6, locks))
        return victims[::-1]

    def _lock(self, name: str, offset: int, limit: int) -> LockRow:
        index = self._replica.locks.index
        holders = list(index.holders.get(name, {}).values())
        waiters = [*index.upgrading.get(name, {}).values(), *index.waits.get(name, {}).values()]
        return LockRow(
            name,
            holders[0].token if holders else 0,
            len(holders),
            len(waiters),
            [self._claim(claim) for claim in holders[offset : offset + limit]],
            [self._claim(claim, True) for claim in waiters[offset : offset + limit]],
        )

    def _claim(self, claim: Claim, waiting: bool = False) -> ClaimRow:
        replica = self._replica
        number = claim.request_number if waiting else _since(claim)
        age_us, older = replica.locks.ages.age_us(number, replica.now_us())
        return ClaimRow(
            replica.sessions.name_of(claim.session),
            claim.session,
            owner_id(claim),
            "upgrading" if claim.upgrading else "shared" if claim.shared else "exclusive",
            age_us / 1e6,
            older,
        )


def _since(claim: Claim) -> int:
    """The operation that granted a claim, or that queued a wait."""
    return max(claim.number, claim.token)


def _first(claims: dict[int, Claim] | None) -> float:
    return _since(next(iter(claims.values()))) if claims else float("inf")
