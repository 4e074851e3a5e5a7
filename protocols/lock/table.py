"""The lock state machine: shared and exclusive FIFO locks in the control group.

A lock has one exclusive holder or any number of shared ones. A request waits behind every earlier
incompatible request, so writers never starve. Only an upgrade jumps the queue, and no shared grants
are made while it waits. An idle lock leaves no state.

Fencing tokens. An *epoch* is one exclusive grant or upgrade, or an unbroken run of shared grants.
Its token is the operation number of the command that began it. A command does all its releases
before any grant, so it begins at most one epoch per lock. Tokens therefore increase strictly
between exclusive holders, even if the lock was idle in between. A downgrade stays in its epoch.

Deadlocks. Only a new wait or an upgrade can close a cycle, since a grant goes to a request that was
already next. Those operations call the resolver.

Failure texts returned by `apply` are replicated state. Rewording one makes replicas of different
versions diverge.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from msgspec.structs import replace

from ..errors import Code
from ..plugin import Failure, Moment, Result, SessionId
from . import inspection
from .claims import Claim, Owner
from .conversions import NOT_HELD, WAITED_FOR, WOULD_BLOCK, Converting
from .deadlock import Search, owner_id
from .granting import HOLDERS_PER_LOCK_MAX, STEP
from .messages import (
    Abort,
    Acquire,
    AcquireAll,
    BeginTransaction,
    Begun,
    BreakDeadlock,
    Commit,
    Converted,
    Downgrade,
    ForceRelease,
    Granted,
    GrantedAll,
    OpenLock,
    Queued,
    Release,
    SetDetection,
    Upgrade,
    Withdraw,
)
from .owners import (
    CLAIMS_PER_OWNER_MAX,
    CLAIMS_PER_SESSION_MAX,
    NO_OWNER,
    NO_SESSION,
    OWNER_FULL,
    RELEASED,
    SESSION_FULL,
    deadlock,
)
from .snapshot import give, take

LOCKS_MAX = 1_000_000
"""Locks held or deferred at once."""

WAITS_PER_LOCK_MAX = 10_000

_OTHER_MODE = Failure(
    Code.SETTINGS_DIFFER, "the session has this lock in the other mode; release it first"
)
_HELD_ALREADY = Failure(Code.MALFORMED, "one of the locks is held or waited for already")
_LOCK_FULL = Failure(
    Code.NO_ROOM, f"{WAITS_PER_LOCK_MAX} wait for this lock or hold it already; retry later"
)
_TABLE_FULL = Failure(Code.NO_ROOM, f"{LOCKS_MAX} locks are held; release some and retry")


class LockTable(Converting):
    """Applies lock operations, using the parts built in `__init__`."""

    def __init__(self) -> None:
        super().__init__()
        self._apply: dict[type[Any], Callable[[Moment, Any], Result]] = {
            Acquire: self._acquire,
            AcquireAll: self._acquire_all,
            Release: self._release,
            Withdraw: self._withdraw,
            BeginTransaction: self._begin,
            Commit: self._commit,
            Abort: self._abort,
            Upgrade: self._upgrade,
            Downgrade: self._downgrade,
            ForceRelease: self._force,
            OpenLock: self._open,
            SetDetection: self._set_detection,
            BreakDeadlock: self._break,
        }

    def apply(self, moment: Moment, operation: Any) -> Result:
        self._budget = STEP
        if self.shared:
            self.unshare(moment.session)
        return self._apply[type(operation)](moment, operation)

    def query(self, moment: Moment, query: Any) -> Result:
        return inspection.answer(self, query, self._sessions.name_of)

    def end_session(self, moment: Moment, session: SessionId, limit: int) -> int:
        if self.shared:
            self.unshare(session)
        claims = self.claims.get(session)
        if claims is None:
            return 0
        self._budget = STEP
        expired = self._sessions.expired(session)
        doomed = list(islice(claims.values(), limit))
        for claim in doomed:
            self._drop(claim, "expired" if expired else "released")
            if expired and claim.token and claim.lock_delay_us:
                deadline_us = moment.time_us + claim.lock_delay_us
                self._defer(claim.name, max(deadline_us, self.deferred.get(claim.name, 0)))
        self._advance_all(moment, {claim.name: None for claim in doomed})
        ended = list(islice(self.transactions.get(session, {}).values(), limit - len(doomed)))
        for transaction in ended:
            self.expel(transaction)
        if not claims and session not in self.transactions:
            del self.claims[session]
        return len(doomed) + len(ended)

    def cancel(self, moment: Moment, answered: Result) -> Failure | None:
        self._budget = STEP
        if type(answered) is Granted or type(answered) is GrantedAll:
            return self._undo(moment, answered.grant, cancelled=True)
        if type(answered) is Queued:
            return self._undo(moment, answered.wait, cancelled=True)
        if type(answered) is Converted and answered.upgrade:
            return self._undo(moment, answered.upgrade)
        if type(answered) is Begun:
            self._end_owner(moment, answered.transaction)
        return None

    def news(self, moment: Moment, session: SessionId, number: int) -> Result | None:
        if number < 0:  # asks whether this exact grant is still held
            held = self.claims.get(session, {}).get(-number)
            return Granted(-number, held.token) if held is not None and held.token else None
        claim = self.claims.get(session, {}).get(number) or self.upgrades.get(number)
        if claim is not None and claim.session == session:
            if not claim.token or (claim.upgrading and claim.upgrade == number):
                return Queued(number)
            if claim.group != number:
                return Granted(number, claim.token)
        granted = self.granted(session, number)
        if granted:
            return GrantedAll(number, tuple(claim.token for claim in granted))
        return self._failure(session, number)

    # Acquire

    def _acquire(self, moment: Moment, operation: Acquire) -> Result:
        session = moment.session
        once = operation.once and not operation.owner
        if once and (session, operation.name) in self.once:
            return self._ask_again(moment, operation)
        claims = self.claims.get(session)
        if claims is None:
            if session == 0:
                return NO_SESSION
            claims = self.claims[session] = {}
        elif len(claims) + len(self.transactions.get(session, ())) >= CLAIMS_PER_SESSION_MAX:
            return SESSION_FULL
        owner = None
        if operation.owner:
            owner = self.owner(session, operation.owner)
            refused = NO_OWNER if owner is None else self._refused(moment, owner, operation)
            if refused is not None:
                return refused
        name, number, shared = operation.name, moment.number, operation.shared
        if name in self.waits and self._is_forsaken(next(iter(self.waits[name].values()))):
            self._advance(moment, name)  # an abandoned wait must not block shared requests
        holders = self.holders.get(name)
        if (name in self.waits or name in self.deferred or name in self.upgrading) and not (
            shared and self._may_pass(name)
        ):
            return self._wait(moment, operation, claims)
        if holders is None:
            if len(self.holders) + len(self.deferred) >= LOCKS_MAX:
                return _TABLE_FULL
            token = number
            holders = self.holders[name] = {}
        elif shared and (first := next(iter(holders.values()))).shared:
            if len(holders) >= HOLDERS_PER_LOCK_MAX:
                return _LOCK_FULL
            token = first.token
        else:
            return self._wait(moment, operation, claims)
        claim = Claim(
            number,
            session,
            moment.client,
            name,
            shared,
            operation.owner,
            operation.lock_delay_us,
            token,
        )
        if once:
            claim = replace(claim, asks=1)
            self.once[session, name] = number
        holders[number] = claims[number] = claim
        if owner is not None:
            self._own(owner, claim)
        self.revision += 1
        self.events.append(("granted", claim))
        return Granted(number, token)

    def _wait(self, moment: Moment, operation: Acquire, claims: dict[int, Claim]) -> Result:
        if not operation.wait:
            return WOULD_BLOCK
        name, number = operation.name, moment.number
        waiting = self.waits.get(name)
        if waiting is None:
            waiting = self.waits[name] = {}
        elif len(waiting) >= WAITS_PER_LOCK_MAX:
            return _LOCK_FULL
        asker, once = self._asker(moment), operation.once and not operation.owner
        claim = Claim(
            number,
            moment.session,
            moment.client,
            name,
            operation.shared,
            operation.owner,
            operation.lock_delay_us,
            0,
            asks=int(once),
            askers=(asker,) if once or asker[0] != moment.session else (),
        )
        waiting[number] = claims[number] = claim
        if claim.asks:
            self.once[claim.session, name] = number
        self.revision += 1
        self.events.append(("waiting", claim))
        if operation.owner:
            self._own(self.owners[operation.owner], claim)
            return self._resolve(moment, operation.owner, number) or Queued(number)
        return Queued(number)

    def _ask_again(self, moment: Moment, operation: Acquire) -> Result:
        """Add a reference to the session's `once` claim and report its state."""
        claim = self.claims[moment.session][self.once[moment.session, operation.name]]
        if claim.shared != operation.shared:
            return _OTHER_MODE
        if not claim.token and not operation.wait:
            return WOULD_BLOCK
        if not claim.token:
            return self._join(moment, replace(claim, asks=claim.asks + 1))
        self.put(replace(claim, client=moment.client, asks=claim.asks + 1))
        return Granted(claim.number, claim.token)

    def _acquire_all(self, moment: Moment, operation: AcquireAll) -> Result:
        session, names, first = moment.session, operation.names, moment.number
        if session == 0:
            return NO_SESSION
        claims = self.claims.setdefault(session, {})
        others = len(self.transactions.get(session, ()))
        if len(claims) + others + len(names) > CLAIMS_PER_SESSION_MAX:
            return SESSION_FULL
        if operation.owner:
            refused = self._refused_all(session, operation)
            if refused is not None:
                return refused
        free = all(self._is_free(name, operation.shared) for name in names)
        if not free and not operation.wait:
            return WOULD_BLOCK
        if free and len(self.holders) + len(self.deferred) + len(names) > LOCKS_MAX:
            return _TABLE_FULL
        if not free and any(len(self.waits.get(n, ())) >= WAITS_PER_LOCK_MAX for n in names):
            return _LOCK_FULL
        moment.number += len(names) - 1  # each grant has a number of its own
        tokens: list[int] = []
        for number, name in enumerate(names, first):
            tokens.append(self._era(moment, name) if free else 0)
            owner = operation.owner or (first if number > first else 0)
            claim = Claim(
                number,
                session,
                moment.client,
                name,
                operation.shared,
                owner,
                operation.lock_delay_us,
                tokens[-1],
                first,
            )
            self.put(claim)
            if number == owner_id(claim):
                self.nest(claim)
            self._record("granted" if free else "waiting", claim)
        if free:
            return GrantedAll(first, tuple(tokens))
        return self._resolve(moment, operation.owner or first, first) or Queued(first)

    def _is_free(self, name: str, shared: bool) -> bool:
        """Whether a new request would be granted immediately."""
        if name in self.deferred or name in self.upgrading:
            return False
        if name in self.waits and not (shared and self._may_pass(name)):
            return False
        holders = self.holders.get(name)
        if holders is None:
            return True
        first = next(iter(holders.values()))
        return shared and first.shared and len(holders) < HOLDERS_PER_LOCK_MAX

    def _may_pass(self, name: str) -> bool:
        """Whether a shared request may pass the queue: every wait is a shared AcquireAll."""
        if name in self.deferred or name in self.upgrading:
            return False
        alive = self._sessions.sessions
        waiting = self.waits[name].values()
        return all(wait.shared and wait.group and wait.session in alive for wait in waiting)

    def _refused(self, moment: Moment, owner: Owner, operation: Acquire) -> Result | None:
        """Handle victims, re-entry and the owner's limit. None means: acquire as usual."""
        transaction = owner.transaction
        if transaction is not None:
            if transaction.cycle:
                return deadlock(transaction.cycle)
            numbers = owner.names.get(operation.name)
            if numbers is not None:
                number = numbers[0]  # a transaction has one claim per lock
                claim = owner.claims[number]
                if not claim.token:
                    if not claim.askers or claim.shared != operation.shared:
                        return WAITED_FOR
                    return self._join(moment, claim) if operation.wait else WOULD_BLOCK
                again = max(claim.again, 1 if claim.shared else 2)
                client = claim.client if claim.upgrading else moment.client
                if (again, client) != (claim.again, claim.client):
                    claim = replace(claim, client=client, again=again)
                    self.put(claim)
                if operation.shared:
                    return Converted(number, claim.token, claim.shared)
                return self._convert(moment, claim, operation.wait)
        return OWNER_FULL if len(owner.claims) >= CLAIMS_PER_OWNER_MAX else None

    def _refused_all(self, session: SessionId, operation: AcquireAll) -> Result | None:
        owner = self.owner(session, operation.owner)
        if owner is None:
            return NO_OWNER
        if owner.transaction is not None and owner.transaction.cycle:
            return deadlock(owner.transaction.cycle)
        if len(owner.claims) + len(operation.names) > CLAIMS_PER_OWNER_MAX:
            return OWNER_FULL
        return _HELD_ALREADY if any(name in owner.names for name in operation.names) else None

    # Release

    def _release(self, moment: Moment, operation: Release) -> Result:
        name = operation.name
        number = operation.grant or self.once.get((moment.session, name), 0)
        holders = self.holders.get(name)
        claims = self.claims.get(moment.session)
        if holders is None or claims is None or number not in claims or number not in holders:
            if operation.grant and self._waits_for(moment.session, name, number):
                self._undo(moment, number)
                return RELEASED
            return NOT_HELD if operation.grant else self._missing(moment.session, name)
        claim = claims[number]
        if operation.token and operation.token != claim.token:
            return NOT_HELD
        if self.owners or claim.upgrade or claim.asks:
            self.strike(claim)
        else:
            del claims[number]
            if len(holders) == 1:
                del self.holders[name]
            else:
                del holders[number]
        self.revision += 1
        self.events.append(("released", claim))
        if name in self.waits or name in self.upgrading:
            self._advance(moment, name)
        return RELEASED

    def _waits_for(self, session: SessionId, name: str, number: int) -> bool:
        claim = self.claims.get(session, {}).get(number) or self.upgrades.get(number)
        return claim is not None and (claim.session, claim.name) == (session, name)

    def _withdraw(self, moment: Moment, operation: Withdraw) -> Result:
        return self._undo(moment, operation.wait) or RELEASED

    def _open(self, moment: Moment, operation: OpenLock) -> Result:
        name, deadline_us = operation.name, operation.deadline_us
        if self.deferred.get(name) == deadline_us and deadline_us <= moment.time_us:
            del self.deferred[name]
            self._advance_all(moment, (name,))
        return RELEASED

    # Snapshots

    def snapshot(self) -> Iterable[bytes]:
        return give(self)

    def restore(self, chunk: bytes) -> None:
        take(self, chunk)

    def restored(self) -> None:
        self.settle()
        self._rebuild_deferrals()

    def size(self) -> int:
        """Records in the state."""
        claims = sum(map(len, self.claims.values())) + len(self.claims)
        return claims + len(self.deferred) + sum(map(len, self.transactions.values()))

    def check(self) -> None:
        """Assert the invariants."""
        self.check_indexes(self._sessions.sessions, self._sessions.ending)
        for holding in self.holders.values():
            assert len(holding) == 1 or all(claim.shared for claim in holding.values())
            assert len({claim.token for claim in holding.values()}) == 1, "one era, one token"
        for name, waiting in self.waits.items():
            assert list(waiting) == sorted(waiting), "first come, first served"
            for wait in waiting.values():
                if not self._grantable_first(wait):
                    break
                assert wait.group, f"{name}: the first wait could be granted"
                members = self.members(self.claims[wait.session][wait.group])
                ready = all(self._grantable(member) for member in members)
                assert not ready, f"{name}: what waits for several locks could be granted"
        for name, pending in self.upgrading.items():
            ready = len(self.holders[name]) == 1 and name not in self.deferred
            first = next(iter(pending.values()))
            assert not ready or first.session not in self._sessions.sessions, f"{name}: upgrade"
        if not self.overlooked:
            cycle = Search(self, self.alive, self.owners).go_on(10**9)
            # An owner that requests a lock twice can end up waiting for itself.
            assert cycle is None or len(cycle) == 1, f"a deadlock stays: {cycle}"
        deferrals = set(self._deferrals)
        assert all((deadline, name) in deferrals for name, deadline in self.deferred.items())
