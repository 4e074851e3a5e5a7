"""Breaks deadlocks by aborting a victim.

The victim is the highest owner id in a cycle that exists when the command is applied. That command
drops all the victim's claims before it grants anything. The victim stays on record until its client
acknowledges, so that its requests in flight are not granted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from ..errors import Code
from ..plugin import Failure, Moment, Result, SessionId
from .claims import Claim, Edge, Owner, Transaction
from .deadlock import Cycle, Search, blocks, look_back, owner_id, victim_of
from .granting import Granting
from .messages import (
    Abort,
    AbortedLater,
    BeginTransaction,
    Begun,
    BreakDeadlock,
    Commit,
    Ended,
    Released,
    SetDetection,
)

CLAIMS_PER_SESSION_MAX = 100_000
"""Grants, waits and transactions of one session."""

CLAIMS_PER_OWNER_MAX = 1_000
"""Grants and waits of one owner. A single command must be able to release them all."""

BACKWARDS_MAX, FORWARDS_MAX = 1_000, 500
"""Visit limits for the two searches on enqueue, under a millisecond together. The sweep finds what
they miss."""

VICTIMS_MAX = 8
"""Deadlocks broken by one command. The rest are left to the sweep."""

CYCLE_TOLD_MAX = 64
"""Edges reported per cycle. They start at the victim, so the client can still identify it as the
highest owner."""

VICTIMS_KEPT = 10
NOTES_KEPT = 100

BOTH, ENQUEUE, SWEEP = 0, 1, 2
"""Detection modes: when a request starts to wait, by the leader's sweep, or both."""

RELEASED = Released()
NO_SESSION = Failure(Code.MALFORMED, "a lock is held by a session; open one first")
SESSION_FULL = Failure(
    Code.NO_ROOM, f"the session has {CLAIMS_PER_SESSION_MAX} grants and waits; release some"
)
OWNER_FULL = Failure(
    Code.NO_ROOM, f"it has {CLAIMS_PER_OWNER_MAX} locks, the most for one transaction or nest"
)
NO_OWNER = Failure(Code.NOT_HELD, "the transaction, or the lock this one is nested in, has ended")
_ENDED = Ended()


def deadlock(cycle: Iterable[Edge]) -> Failure:
    told = tuple(str(part) for edge in cycle for part in edge)
    text = "chosen to break a deadlock: all its locks are gone; abort, and begin anew"
    return Failure(Code.DEADLOCK, text, told)


class Owning(Granting):
    """`detection` is state; what is counted and noted is derived from what was applied here."""

    def clear(self) -> None:
        super().clear()
        self.detection = BOTH
        self.overlooked = False
        """Whether a deadlock may have been left to the sweep since this node started."""
        self.deadlocks = 0
        """Victims since this node started."""
        self.victims: deque[tuple[int, int, tuple[Edge, ...]]] = deque(maxlen=VICTIMS_KEPT)
        """The latest victims: (log time, owner, cycle)."""
        self.notes: deque[str] = deque(maxlen=NOTES_KEPT)
        """Lines for the log of the node that leads."""

    def owner(self, session: SessionId, number: int) -> Owner | None:
        """Return the session's owner with this id, creating it from a standalone claim."""
        owner = self.owners.get(number)
        if owner is not None:
            return owner if owner.session == session else None
        claim = self.claims[session].get(number)
        return self.nest(claim) if claim is not None and not claim.owner else None

    def _begin(self, moment: Moment, operation: BeginTransaction) -> Result:
        session, number = moment.session, moment.number
        if session == 0:
            return NO_SESSION
        claims = self.claims.setdefault(session, {})
        if len(claims) + len(self.transactions.get(session, ())) >= CLAIMS_PER_SESSION_MAX:
            return SESSION_FULL
        if 0 < operation.first < number and not self._is_used(operation.first):
            number = operation.first
        self.enroll(Transaction(number, session, moment.client, True))
        return Begun(number)

    def _is_used(self, number: int) -> bool:
        """Whether this id is an owner, or a claim that could become one.

        Scanning 100,000 sessions takes 5 ms, but only retried victims need it.
        """
        return number in self.owners or any(number in rows for rows in self.claims.values())

    def _commit(self, moment: Moment, operation: Commit) -> Result:
        transaction = self.transactions.get(moment.session, {}).get(operation.transaction)
        if transaction is None or not transaction.begun:
            return Failure(Code.NOT_HELD, "the transaction has ended")
        self._end_owner(moment, transaction.number)
        return deadlock(transaction.cycle) if transaction.cycle else Ended(transaction.taken)

    def _abort(self, moment: Moment, operation: Abort) -> Result:
        self._end_owner(moment, operation.owner)
        return _ENDED

    def _end_owner(self, moment: Moment, number: int) -> None:
        """Drop all claims of one of this session's owners."""
        owner = self.owners.get(number)
        if owner is not None and owner.session == moment.session:
            claims = list(owner.claims.values())
        else:
            claim = self.claims.get(moment.session, {}).get(number)
            claims = [claim] if claim is not None and not claim.owner else []
        for claim in claims:
            self._drop(claim, "released")
        transaction = self.transactions.get(moment.session, {}).get(number)
        if transaction is not None:
            self.expel(transaction)
        self._advance_all(moment, {claim.name: None for claim in claims})

    def _failure(self, session: SessionId, number: int) -> Failure | None:
        """Return the DEADLOCK failure of a wait, if it belonged to a victim."""
        victim = self.failed.get(number)
        return deadlock(victim.cycle) if victim and victim.session == session else None

    def _set_detection(self, moment: Moment, operation: SetDetection) -> Result:
        self.detection = operation.mode
        self.overlooked |= operation.mode == SWEEP
        return RELEASED

    def _resolve(self, moment: Moment, root: int, asking: int) -> Result | None:
        """Break the deadlocks that owner `root` caused by starting to wait.

        If `root` is a victim, return the response to its operation numbered `request`.
        """
        if self.detection == SWEEP:
            return None
        answer: Result | None = None
        names: dict[str, None] = {}
        for _ in range(VICTIMS_MAX):
            cycle = self._cycle_through(root)
            if cycle is None:
                break
            if self._forsake(cycle, names):
                continue
            failure = self._sacrifice(moment, cycle, names, asking)
            if owner_id(victim_of(cycle)) == root:
                answer = failure
                break
        else:
            self.overlooked = True
        self._advance_all(moment, names)
        return answer

    def _cycle_through(self, root: int) -> Cycle | None:
        owner = self.owners.get(root)
        if owner is None or not owner.waits:
            return None
        cycle, finished = look_back(self, self.alive, root, BACKWARDS_MAX)
        if not finished:
            search = Search(self, self.alive, [root])
            cycle = search.go_on(FORWARDS_MAX)
            self.overlooked |= cycle is None and not search.finished
        return cycle

    def _forsake(self, cycle: Cycle, names: dict[str, None]) -> bool:
        """Withdraw the cycle's waits that have no live requester; then no victim is needed."""
        forsaken = [wait for wait, _ in cycle if self._is_forsaken(wait)]
        for wait in forsaken:
            self._drop(wait, "withdrawn")
            names[wait.name] = None
        return bool(forsaken)

    def _sacrifice(
        self, moment: Moment, cycle: Cycle, names: dict[str, None], asking: int
    ) -> Failure:
        """Drop the victim's claims and add their locks to `names`, for the caller to advance."""
        victim = victim_of(cycle)
        number, session, client = owner_id(victim), victim.session, victim.client
        owner = self.owner_of(victim)
        claims = [victim] if owner is None else list(owner.claims.values())
        place = [wait for wait, _ in cycle].index(victim)
        told = [*cycle[place:], *cycle[:place]][:CYCLE_TOLD_MAX]
        edges = tuple((owner_id(wait), owner_id(claim), wait.name) for wait, claim in told)
        waits = {claim.asked: None for claim in claims if not claim.token or claim.upgrading}
        waits.pop(asking, None)
        for claim in claims:
            self._drop(claim, "aborted")
            names[claim.name] = None
        known = self.transactions.get(session, {}).get(number)
        begun = known is not None and known.begun
        self.enroll(Transaction(number, session, client, begun, tuple(waits), edges))
        failure = deadlock(edges)
        moment.tell(client, AbortedLater(session, number, tuple(waits), failure))
        self.deadlocks += 1
        self.victims.append((moment.time_us, number, edges))
        story = ", ".join(f"{w} waits for {h} by {name!r}" for w, h, name in edges)
        self.notes.append(f"deadlock broken: {number} of {len(cycle)} aborted ({story})")
        return failure

    def _break(self, moment: Moment, operation: BreakDeadlock) -> Result:
        """Break a deadlock that the sweep found, if it still exists."""
        cycle = [found for edge in operation.edges if (found := self._standing(*edge)) is not None]
        following = [*cycle[1:], *cycle[:1]]
        if len(cycle) == len(operation.edges) > 0 and all(
            (owner_id(claim), claim.session) == (owner_id(after), after.session)
            for (_, claim), (after, _) in zip(cycle, following, strict=True)
        ):
            names: dict[str, None] = {}
            if not self._forsake(cycle, names):
                self._sacrifice(moment, cycle, names, 0)
            self._advance_all(moment, names)
        return RELEASED

    def _standing(self, name: str, number: int, other: int) -> tuple[Claim, Claim] | None:
        """Return the two claims of an edge, if it still exists."""
        waiting, holders = self.waits.get(name, {}), self.holders.get(name, {})
        wait = waiting.get(number) or self.upgrading.get(name, {}).get(number)
        claim = holders.get(other) or waiting.get(other)
        if wait is None or claim is None or wait.session not in self._sessions.sessions:
            return None
        own = owner_id(wait) == owner_id(claim)
        return (wait, claim) if blocks(claim, wait) and (claim.token or not own) else None
