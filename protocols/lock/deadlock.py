"""Finds cycles in the wait-for graph. Read-only; `resolver.py` breaks them.

A wait depends on every incompatible holder of its lock, on every pending upgrade (if the wait is
shared), and on every earlier wait it may not overtake. An owner needs everything it waits for, so
there is a deadlock exactly when there is a cycle of owners (Coffman, Elphick & Shoshani 1971;
earlier waits are the "soft edges" of PostgreSQL's detector). An owner also waits for whatever the
code that it encloses waits for.

One exception: an owner that requests a lock it already waits for does not wait for itself, since
the first wait was probably abandoned. If that wait is granted after all, the sweep finds the cycle.

The search is an iterative depth-first walk. A lock's holders form one node, as does each prefix of
its wait queue, so a claim is visited once however many wait for it. Within a queue the walk visits
only owners that also wait for something else; the rest lead only to the holders and earlier waits.
Every visit is counted, so a limit bounds the run time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import TypeAlias

from ..plugin import SessionId
from .claims import Claim, ClaimIndex, Owner

Node: TypeAlias = int | str | tuple[str, int]
"""An owner id, a lock name (its holders), (name, number) for a wait, or (name, -number) for a wait
and all waits before it."""

NOTHING = 0
"""A dummy node that lets a long scan pause. No owner has this id."""

STRIDE = 64
"""Most claims visited in one step."""

Cycle: TypeAlias = list[tuple[Claim, Claim]]
"""Pairs of (wait, blocking claim). The blocker's owner owns or encloses the next pair's wait."""


def owner_id(claim: Claim) -> int:
    return claim.owner or claim.number


def victim_of(cycle: Cycle) -> Claim:
    """The waiting claim of the youngest owner."""
    return max((wait for wait, _ in cycle), key=owner_id)


def blocks(claim: Claim, wait: Claim) -> bool:
    """Whether `claim` prevents granting `wait`. Both are for the same lock."""
    if claim.number == wait.number:
        return False
    if wait.token:  # a pending upgrade
        return claim.token > 0
    if claim.token:
        return not (claim.shared and wait.shared) or claim.upgrading
    return claim.number < wait.number and not (claim.shared and wait.shared)


def is_edge(index: ClaimIndex, wait: Claim, claim: Claim) -> bool:
    """Whether `wait` depends on `claim`, of the same lock. An earlier wait of the same code does
    not count, because it may still be withdrawn."""
    is_own_wait = not claim.token and owner_id(claim) in index.waiting_owners(wait)
    return blocks(claim, wait) and not is_own_wait


def search_backwards(
    index: ClaimIndex, alive: Mapping[SessionId, object], root: int, limit: int
) -> tuple[Cycle | None, bool]:
    """Find a cycle through `root` within `limit` visits. Return (cycle, search completed).

    It follows the owners that wait for `root`. They are usually few, even when a forward search
    would be long.
    """
    follows: dict[int, tuple[Claim, Claim]] = {}
    """For each owner found: one of its waits and the claim that blocks it."""
    covered: dict[str, int] = {}
    """By lock: all waits after this number have been found."""
    ahead: list[Iterable[Claim]] = [index.owners[root].claims.values()]
    while ahead:
        for claim in ahead.pop():
            limit -= 1
            since = 0 if claim.token else claim.number
            if covered.get(claim.name, since + 1) <= since:
                continue
            if not claim.shared:
                covered[claim.name] = since
            again = False
            for wait in _behind(index, claim, since):
                limit -= 1
                if limit < 0:
                    return None, False
                if wait.session not in alive or not blocks(claim, wait):
                    continue
                owner, *enclosing = owners = index.waiting_owners(wait)
                if owner_id(claim) in owners and not claim.token:
                    covered.pop(claim.name, None)
                    again = True  # it waits for those in between
                    continue
                if root in owners:
                    return _closed(follows, (wait, claim), root), True
                for other in enclosing:
                    if other not in follows and other in index.owners:
                        follows[other] = (wait, claim)
                        ahead.append(index.owners[other].claims.values())
                if owner not in follows:
                    follows[owner] = (wait, claim)
                    found = _owner_of(index, wait)
                    if found is not None:
                        ahead.append(found.claims.values())
                    elif again or (claim.shared and not wait.shared):
                        ahead.append((wait,))  # its waiters may not be blocked by `claim`
    return None, True


def _owner_of(index: ClaimIndex, wait: Claim) -> Owner | None:
    """Return the owner of a wait, unless the wait is all it has.

    Whether a lone wait has an indexed owner differs after a snapshot restore. Visits are counted,
    and every replica must give up a search at the same point.
    """
    owner = index.owner_of(wait)
    if owner is None or (not wait.token and owner.transaction is None and len(owner.claims) == 1):
        return None
    return owner


def _behind(index: ClaimIndex, claim: Claim, since: int) -> Iterator[Claim]:
    """Yield the waits that `claim` might block."""
    for wait in reversed(index.waits.get(claim.name, {}).values()):
        if wait.number <= since:
            return
        yield wait
    if claim.token:
        yield from index.upgrading.get(claim.name, {}).values()


def _closed(
    follows: Mapping[int, tuple[Claim, Claim]], edge: tuple[Claim, Claim], root: int
) -> Cycle:
    cycle = [edge]
    while (owner := owner_id(cycle[-1][1])) != root:
        cycle.append(follows[owner])
    return cycle


class Search:
    """A resumable forward search from the given owners."""

    def __init__(
        self, index: ClaimIndex, alive: Mapping[SessionId, object], roots: Iterable[int]
    ) -> None:
        self.finished = False
        self.visited = 0
        """Nodes and claims visited so far."""
        self._index = index
        self._alive = alive
        self._roots = iter(list(roots))
        self._done: dict[Node, None] = {NOTHING: None}
        self._path: dict[Node, None] = {}
        self._branches: list[Iterator[Node]] = []
        self._exclusive: dict[str, list[int]] = {}

    def advance(self, limit: int) -> Cycle | None:
        """Return the next cycle, or None when finished or after about `limit` visits.

        The index may change between calls. A cycle that exists throughout is still found.
        """
        self._exclusive.clear()
        end = self.visited + limit
        while self.visited < end:
            self.visited += 1
            if not self._branches:
                root = next(self._roots, None)
                if root is None:
                    self.finished = True
                    return None
                if root not in self._done:
                    self._enter(root)
                continue
            node = next(self._branches[-1], None)
            if node is None:
                self._branches.pop()
                left, _ = self._path.popitem()
                self._done[left] = None
            elif node in self._path:
                cycle = self._cycle(node)
                if cycle is not None:
                    return cycle
            elif node not in self._done:
                self._enter(node)
        return None

    def skip(self, victim: Claim) -> None:
        """Continue as if the owner of this wait were gone."""
        nodes: tuple[Node, ...] = (owner_id(victim), (victim.name, victim.number))
        while any(node in self._path for node in nodes):
            self._branches.pop()
            self._path.popitem()
        for node in nodes:
            self._done[node] = None

    def _enter(self, node: Node) -> None:
        self._path[node] = None
        self._branches.append(self._next(node))

    def _next(self, node: Node) -> Iterator[Node]:
        index = self._index
        if isinstance(node, int):
            owner = index.owners.get(node)
            if owner is None:
                return iter(())
            nested = [(one.name, one.number) for one in index.nested.get(node, {}).values()]
            return chain(self._waits(owner), nested)
        if isinstance(node, str):
            return self._waiting(index.holders.get(node, {}).values())
        name, number = node
        if number < 0:
            return self._queue(name, -number)
        wait = self._claim(name, number)
        return self._dependencies(wait) if wait is not None else iter(())

    def _waits(self, owner: Owner) -> Iterator[Node]:
        """An owner's waits. Those of an ended session are about to be removed anyway."""
        waits = owner.waits if owner.session in self._alive else {}
        return iter([(wait.name, wait.number) for wait in waits.values()])

    def _dependencies(self, wait: Claim) -> Iterator[Node]:
        index, name, number = self._index, wait.name, wait.number
        if wait.session not in self._alive:
            return
        holders = index.holders.get(name)
        if wait.token:
            others = [claim for claim in (holders or {}).values() if claim.number != number]
            yield from self._waiting(others)
            return
        if holders is not None:
            if wait.shared and next(iter(holders.values())).shared:
                yield from self._waiting(index.upgrading.get(name, {}).values())
            elif len(holders) == 1:
                yield from self._waiting(holders.values())
            else:
                yield name
        if not wait.shared:
            yield from self._before(name, number)
            return
        earlier = self._nearest_exclusive(name, number)
        if earlier is not None:
            yield from self._owner_node(earlier)

    def _waiting(self, claims: Iterable[Claim]) -> Iterator[Node]:
        """Yield whatever the owners of these claims wait for."""
        owners = self._index.owners
        for claim in list(claims):
            self.visited += 1
            owner = owners.get(claim.owner or claim.number)
            if owner_id(claim) in self._index.nested:
                yield owner_id(claim)
            elif owner is None or not owner.waits or claim.number not in owner.claims:
                if not self.visited % STRIDE:
                    yield NOTHING
            elif len(owner.waits) > 1:
                yield claim.owner or claim.number
            else:
                yield from self._waits(owner)

    def _owner_node(self, wait: Claim) -> Iterator[Node]:
        """The node of a wait's owner, or of the wait itself if it is standalone."""
        owner = _owner_of(self._index, wait)
        return iter([(wait.name, wait.number)] if owner is None else [owner_id(wait)])

    def _before(self, name: str, number: int) -> Iterator[Node]:
        """The queue prefix ending at the last earlier wait whose owner has other waits."""
        branching = self._index.branching.get(name)
        place = bisect_left(branching, number) if branching else 0
        if branching and place:
            yield name, -branching[place - 1]

    def _queue(self, name: str, number: int) -> Iterator[Node]:
        wait = self._index.waits.get(name, {}).get(number)
        if wait is not None:
            yield owner_id(wait)
        yield from self._before(name, number)

    def _nearest_exclusive(self, name: str, number: int) -> Claim | None:
        waiting = self._index.waits.get(name, {})  # may have emptied since the last slice
        exclusive = self._exclusive.get(name)
        if exclusive is None:
            self.visited += len(waiting) // 8
            exclusive = [n for n, wait in waiting.items() if not wait.shared]
            self._exclusive[name] = exclusive
        place = bisect_left(exclusive, number)
        return waiting[exclusive[place - 1]] if place else None

    def _claim(self, name: str, number: int) -> Claim | None:
        wait = self._index.waits.get(name, {}).get(number)
        return wait or self._index.upgrading.get(name, {}).get(number)

    def _cycle(self, start: Node) -> Cycle | None:
        """Return the cycle that the path closes at `start`, if all its edges still exist."""
        nodes = list(self._path)
        self.visited += len(nodes) // 8
        waits: list[Claim] = []
        for node in nodes[nodes.index(start) :]:
            if isinstance(node, tuple) and node[1] > 0:
                wait = self._claim(*node)
                if wait is None:
                    return None
                waits.append(wait)
        cycle: Cycle = []
        for wait, following in zip(waits, [*waits[1:], waits[0]], strict=True):
            claim = self._blocker(wait, following)
            if claim is None:
                return None
            cycle.append((wait, claim))
        return cycle

    def _blocker(self, wait: Claim, following: Claim) -> Claim | None:
        """Find a claim that `wait` depends on, and whose owner waits for `following`."""
        index = self._index
        owner = index.owner_of(following)
        claims = [following] if owner is None else list(owner.claims.values())
        for other in index.waiting_owners(following)[1:]:
            if other in index.owners:
                claims += index.owners[other].claims.values()
        for claim in claims:
            if claim.name == wait.name and is_edge(index, wait, claim):
                return claim
        return None
