"""Breaks deadlocks. The victim is the highest owner id in a cycle that exists when the command is
applied.

A transaction is aborted: the command drops all its claims before it grants anything. It stays on
record until its client acknowledges, so that its requests in flight are not granted.

Any other victim loses only its wait, because its program still runs under its locks. That needs no
record. A client that misses the notification finds the wait gone, and requests the lock again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from ..errors import Code
from ..migration import rules
from ..plugin import Failure, Moment, Result, SessionId
from .claims import Claim, ClaimIndex, Edge, Transaction
from .deadlock import Cycle, Search, is_edge, owner_id, search_backwards, victim_of
from .granting import Granter
from .messages import (
    AbortNotification,
    BreakDeadlock,
    Released,
)

BACKWARDS_MAX, FORWARDS_MAX = 1_000, 500
"""Visit limits for the two searches on enqueue, under a millisecond together. The sweep finds what
they miss."""

VICTIMS_MAX = 8
"""Deadlocks broken by one command. The rest are left to the sweep."""

CYCLE_EDGES_MAX = 64
"""Edges reported per cycle. They start at the victim, so the client can still identify it as the
highest owner."""

VICTIMS_KEPT = 10

BOTH, ENQUEUE, SWEEP = 0, 1, 2
"""Detection modes: when a request starts to wait, by the leader's sweep, or both."""

ABORTED = "chosen to break a deadlock: all its locks are gone; abort, and begin anew"
WAIT_FAILED = "chosen to break a deadlock: release the other locks, and begin anew"


def deadlock(cycle: Iterable[Edge], text: str = ABORTED) -> Failure:
    reported = tuple(str(part) for edge in cycle for part in edge)
    return Failure(Code.DEADLOCK, text, reported)


class DeadlockResolver:
    """`detection` is replicated state. The statistics are local to this node."""

    def __init__(self, index: ClaimIndex, granter: Granter, log: Callable[[str], None]) -> None:
        self._index = index
        self._granter = granter
        self._log = log
        self.detection = BOTH
        self.may_have_missed = False
        """Whether a deadlock may have been left to the sweep since this node started."""
        self.deadlocks = 0
        """Victims since this node started."""
        self.victims: deque[tuple[int, int, tuple[Edge, ...]]] = deque(maxlen=VICTIMS_KEPT)
        """The latest victims: (log time, owner, cycle)."""
        self.clients: deque[str] = deque(maxlen=VICTIMS_KEPT)
        """The client name of each of `victims`."""
        self.name_of: Callable[[SessionId], str] = str

    def set_detection(self, mode: int) -> None:
        self.detection = mode
        self.may_have_missed |= mode == SWEEP

    def failure_of(self, session: SessionId, number: int) -> Failure | None:
        """Return the DEADLOCK failure of a wait, if it belonged to a victim."""
        victim = self._index.failed.get(number)
        return deadlock(victim.cycle) if victim and victim.session == session else None

    def resolve(self, moment: Moment, claim: Claim, request: int) -> Result | None:
        """Break the deadlocks that a claim caused by starting to wait, or by its upgrade.

        Return the failure of its operation numbered `request`, if that has failed.
        """
        if self.detection == SWEEP:
            return None
        root, owners = owner_id(claim), self._index.waiting_owners(claim)
        response: Result | None = None
        names: dict[str, None] = {}
        for _ in range(VICTIMS_MAX):
            cycle = next(filter(None, map(self._cycle_through, owners)), None)
            if cycle is None:
                break
            if self._withdraw_abandoned(cycle, names):
                continue
            victim = victim_of(cycle)
            failure = self._break(moment, cycle, names, request)
            is_root_aborted = owner_id(victim) == root and not self._keeps_locks(moment, victim)
            if is_root_aborted or victim.request_number == request:
                response = failure
                break
        else:
            self.may_have_missed = True
        self._granter.advance_all(moment, names)
        return response

    def _cycle_through(self, root: int) -> Cycle | None:
        owner = self._index.owners.get(root)
        if owner is None or not (owner.waits or root in self._index.nested):
            return None
        cycle, finished = search_backwards(self._index, self._granter.alive, root, BACKWARDS_MAX)
        if not finished:
            search = Search(self._index, self._granter.alive, [root])
            cycle = search.advance(FORWARDS_MAX)
            self.may_have_missed |= cycle is None and not search.finished
        return cycle

    def _withdraw_abandoned(self, cycle: Cycle, names: dict[str, None]) -> bool:
        """Withdraw the cycle's waits that have no live requester; then no victim is needed."""
        abandoned = [wait for wait, _ in cycle if self._granter.is_abandoned(wait)]
        for wait in abandoned:
            self._granter.drop(wait, "withdrawn")
            names[wait.name] = None
        return bool(abandoned)

    def _keeps_locks(self, moment: Moment, victim: Claim) -> bool:
        is_transaction = owner_id(victim) in self._index.transactions.get(victim.session, ())
        return not is_transaction and moment.supports(rules.VICTIMS_KEEP_LOCKS)

    def _break(self, moment: Moment, cycle: Cycle, names: dict[str, None], request: int) -> Failure:
        """Fail the cycle's victim. Add the affected locks to `names`, for the caller to advance."""
        victim = victim_of(cycle)
        number, session = owner_id(victim), victim.session
        place = [wait for wait, _ in cycle].index(victim)
        reported = [*cycle[place:], *cycle[:place]][:CYCLE_EDGES_MAX]
        edges = tuple((owner_id(wait), owner_id(claim), wait.name) for wait, claim in reported)
        waits: tuple[int, ...]
        if self._keeps_locks(moment, victim):
            self._withdraw(victim, names)
            waits = () if victim.request_number == request else (victim.request_number,)
            failure = deadlock(edges, WAIT_FAILED)
        else:
            waits = self._abort(victim, edges, names, request)
            failure = deadlock(edges)
        moment.notify(victim.client, AbortNotification(session, number, waits, failure))
        self.deadlocks += 1
        self.victims.append((moment.time_us, number, edges))
        self.clients.append(self.name_of(session))
        description = ", ".join(f"{w} waits for {h} by {name!r}" for w, h, name in edges)
        self._log(f"deadlock broken: {number} of {len(cycle)} aborted ({description})")
        return failure

    def _withdraw(self, wait: Claim, names: dict[str, None]) -> None:
        """Withdraw the whole request that a wait belongs to."""
        index = self._index
        if wait.upgrading:
            self._granter.withdraw_upgrade(wait)
            names[wait.name] = None
            return
        members = index.members(index.claims[wait.session][wait.group]) if wait.group else [wait]
        for member in members:
            self._granter.drop(member, "withdrawn")
            names[member.name] = None

    def _abort(
        self, victim: Claim, edges: tuple[Edge, ...], names: dict[str, None], request: int
    ) -> tuple[int, ...]:
        """Drop all claims of the victim's owner. Return its failed waits other than `request`."""
        number, session, client = owner_id(victim), victim.session, victim.client
        owner = self._index.owner_of(victim)
        claims = [victim] if owner is None else list(owner.claims.values())
        waits = {
            claim.request_number: None for claim in claims if not claim.token or claim.upgrading
        }
        waits.pop(request, None)
        for claim in claims:
            self._granter.drop(claim, "aborted")
            names[claim.name] = None
        known = self._index.transactions.get(session, {}).get(number)
        begun = known is not None and known.begun
        self._index.put_transaction(
            Transaction(number, session, client, begun, tuple(waits), edges)
        )
        return tuple(waits)

    def break_cycle(self, moment: Moment, operation: BreakDeadlock) -> Result:
        """Break a deadlock that the sweep found, if it still exists."""
        cycle = [found for edge in operation.edges if (found := self._edge(*edge)) is not None]
        following = [*cycle[1:], *cycle[:1]]
        if len(cycle) == len(operation.edges) > 0 and all(
            owner_id(claim) in self._index.waiting_owners(after) and claim.session == after.session
            for (_, claim), (after, _) in zip(cycle, following, strict=True)
        ):
            names: dict[str, None] = {}
            if not self._withdraw_abandoned(cycle, names):
                self._break(moment, cycle, names, request=0)
            self._granter.advance_all(moment, names)
        return Released()

    def _edge(self, name: str, number: int, other: int) -> tuple[Claim, Claim] | None:
        """Return the two claims of an edge, if it still exists."""
        waiting, holders = self._index.waits.get(name, {}), self._index.holders.get(name, {})
        wait = waiting.get(number) or self._index.upgrading.get(name, {}).get(number)
        claim = holders.get(other) or waiting.get(other)
        if wait is None or claim is None or wait.session not in self._granter.alive:
            return None
        return (wait, claim) if is_edge(self._index, wait, claim) else None

    def check(self) -> None:
        if not self.may_have_missed:
            cycle = Search(self._index, self._granter.alive, self._index.owners).advance(10**9)
            # An owner that requests a lock twice can end up waiting for itself.
            assert cycle is None or len(cycle) == 1, f"a deadlock stays: {cycle}"
