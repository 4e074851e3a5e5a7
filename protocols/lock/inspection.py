"""Read-only lock queries. Every response fits in a frame, however large the table is."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import TypeAlias

from ..errors import Code
from ..plugin import Failure, Result, SessionId
from .claims import Claim, ClaimIndex
from .deadlock import blocks, owner_id
from .events import EventLog
from .messages import (
    Graph,
    GraphEdges,
    Inspect,
    ListLocks,
    LockEvents,
    LockState,
    LockStates,
    Watch,
)

NameOf: TypeAlias = Callable[[SessionId], str]
Readable: TypeAlias = Callable[[str], bool] | None

LOCKS_MAX = 1_000
"""Locks in one response."""

CLAIMS_MAX = 1_000
"""Holders, and waiters, listed per lock."""

RESPONSE_BYTES_MAX = 256 * 1024
"""A page ends with the lock that takes it past this size."""

EDGES_MAX = 10_000

EVENTS_MAX = 1_000
"""Events in one response."""


def run_query(
    index: ClaimIndex, log: EventLog, query: object, name_of: NameOf, readable: Readable = None
) -> Result:
    if isinstance(query, Inspect):
        return inspect(index, log, query.name, name_of)
    if isinstance(query, ListLocks):
        return list_locks(index, log, query, name_of, readable)
    if isinstance(query, Watch):
        return watch(log, query, name_of)
    if isinstance(query, Graph):
        return graph(index, name_of)
    return Failure(Code.MALFORMED, "send this query in a frame of its own")


def inspect(index: ClaimIndex, log: EventLog, name: str, name_of: NameOf) -> LockStates:
    """One lock, or none if nobody holds it or waits for it."""
    if name not in index.holders and name not in index.waits:
        return LockStates((), revision=log.revision)
    return LockStates((_state(index, name, name_of),), revision=log.revision)


def list_locks(
    index: ClaimIndex, log: EventLog, query: ListLocks, name_of: NameOf, readable: Readable = None
) -> LockStates:
    """Return the next page of locks, ordered by name.

    Names are not kept sorted, because that would slow every acquire. Each page scans them all: 22
    ms for 100,000 locks and 85 ms for 300,000 on one core (sorting took 60 and 265 ms).
    """
    holders, waits, prefix, after = index.holders, index.waits, query.prefix, query.after
    names = [name for name in holders if name > after and name.startswith(prefix)]
    names += [
        name for name in waits if name not in holders and name > after and name.startswith(prefix)
    ]
    if readable is not None:
        names = list(filter(readable, names))
    page = heapq.nsmallest(LOCKS_MAX, names)
    states: list[LockState] = []
    size = 0
    for name in page:
        state = _state(index, name, name_of)
        states.append(state)
        size += _encoded_size(state)
        if size > RESPONSE_BYTES_MAX:
            break
    return LockStates(tuple(states), len(states) < len(names), log.revision)


def watch(log: EventLog, query: Watch, name_of: NameOf) -> LockEvents:
    """Return the retained events after a revision."""
    newest = log.revision
    oldest = newest - len(log.recent)
    complete = oldest <= query.after <= newest
    after = query.after if complete else oldest
    events: list[tuple[str, str, str, int, int, int]] = []
    for kind, claim in islice(log.recent, after - oldest, None):
        after += 1
        if claim.name.startswith(query.prefix):
            client = name_of(claim.session)
            events.append((kind, claim.name, client, claim.session, claim.number, claim.token))
            if len(events) == EVENTS_MAX:
                break
    return LockEvents(tuple(events), after, complete)


def graph(index: ClaimIndex, name_of: NameOf) -> GraphEdges:
    """Return the wait-for graph, sorted by waiting owner. A wait has edges to incompatible holders
    and to the nearest earlier wait it may not overtake."""
    edges: list[tuple[int, int, str]] = []
    owners: dict[int, tuple[int, str, int, bool]] = {}
    for wait, claim in islice(_edges(index), EDGES_MAX):
        edges.append((owner_id(wait), owner_id(claim), wait.name))
        for one in (wait, claim):
            number, session = owner_id(one), one.session
            transaction = number in index.transactions.get(session, ())
            owners[number] = (number, name_of(session), session, transaction)
    return GraphEdges(tuple(sorted(edges)), tuple(owners[number] for number in sorted(owners)))


def _edges(index: ClaimIndex) -> Iterator[tuple[Claim, Claim]]:
    for name in index.upgrading | index.waits:
        yield from wait_edges(index, name)


def wait_edges(index: ClaimIndex, name: str) -> Iterator[tuple[Claim, Claim]]:
    """Yield (wait, blocking claim) for one lock."""
    for wait in index.upgrading.get(name, {}).values():
        yield from ((wait, c) for c in index.holders[name].values() if blocks(c, wait))
    holding: Mapping[int, Claim] = index.holders.get(name, {})
    first = next(iter(holding.values()), None)
    held_shared = first is None or first.shared  # an exclusive holder is alone
    last: Claim | None = None
    last_exclusive: Claim | None = None
    for wait in index.waits.get(name, {}).values():
        blocking = holding
        if wait.shared and held_shared:
            blocking = index.upgrading.get(name, {})
        yield from ((wait, claim) for claim in blocking.values())
        nearest = last_exclusive if wait.shared else last
        if nearest is not None:
            yield wait, nearest
        last = wait
        if not wait.shared:
            last_exclusive = wait


def _state(index: ClaimIndex, name: str, name_of: NameOf) -> LockState:
    holding, waiting = index.holders.get(name, {}), index.waits.get(name, {})
    reported = [
        tuple(
            (name_of(claim.session), claim.session, claim.number, claim.shared)
            for claim in islice(claims.values(), CLAIMS_MAX)
        )
        for claims in (holding, waiting)
    ]
    first = next(iter(holding.values()), None)
    return LockState(
        name,
        shared=first is not None and first.shared,
        token=first.token if first is not None else 0,
        holders=reported[0],
        waiters=reported[1],
        omitted=len(holding) + len(waiting) - len(reported[0]) - len(reported[1]),
        upgrades=tuple(islice(index.upgrading.get(name, ()), CLAIMS_MAX)),
    )


def _encoded_size(state: LockState) -> int:
    """A generous estimate of the encoded size in bytes."""
    claims = sum(len(client.encode()) + 24 for client, *_ in (*state.holders, *state.waiters))
    return len(state.name.encode()) + 32 + claims
