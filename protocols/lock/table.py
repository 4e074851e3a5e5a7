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

Timeouts. An exclusive grant with a timeout ends by release or by `ExpireLock`. If its session ends
first, it stays an ordinary claim, so every listing and forced release finds it.

Failure texts returned by `apply` are replicated state. Rewording one makes replicas of different
versions diverge.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

from msgspec.structs import replace

from ..errors import Code
from ..limits.catalog import Largest
from ..limits.names import limit_for_session
from ..migration import rules
from ..plugin import Failure, Moment, Result, SessionId
from ..replica.replica import Replica
from ..session.machine import SessionTable
from . import inspection, snapshot
from .ages import Ages
from .claims import (
    REENTERED_EXCLUSIVE,
    REENTERED_SHARED,
    Claim,
    ClaimIndex,
    Owner,
    Requester,
    Transaction,
)
from .deadlock import owner_id
from .deferrals import Deferrals
from .events import EventLog
from .granting import HOLDERS_PER_LOCK_MAX, STEP, Granter, converted
from .messages import (
    CLAIMS_PER_OWNER_MAX,
    Abort,
    Acquire,
    AcquireAll,
    BeginTransaction,
    Begun,
    BreakDeadlock,
    Commit,
    Converted,
    Downgrade,
    Ended,
    ExpireLock,
    ForceRelease,
    ForceReleased,
    Granted,
    GrantedAll,
    LockTimeoutSet,
    Queued,
    Release,
    Released,
    ReleaseTimed,
    ResumeGranting,
    RevokeNotification,
    SetDetection,
    SetLockTimeout,
    Upgrade,
    Withdraw,
)
from .resolver import DeadlockResolver, deadlock

LOCKS_MAX = 1_000_000
"""Locks held or deferred at once."""

WAITS_PER_LOCK_MAX = 10_000

CLAIMS_PER_SESSION_MAX = 100_000
"""Grants, waits and transactions of one session."""

REQUESTERS_MAX = 64
"""Requesters recorded per wait."""

NOTES_KEPT = 100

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
WOULD_BLOCK = Failure(Code.WOULD_BLOCK, "the lock is held or waited for")
NOT_HELD = Failure(Code.NOT_HELD, "this grant is not held (any more)")
OF_TRANSACTION = Failure(Code.NOT_HELD, "a transaction holds this lock, until it ends")
WAITED_FOR = Failure(Code.NO_ROOM, "it waits for this lock already; retry later")
_OTHER_MODE = Failure(
    Code.SETTINGS_DIFFER, "the session has this lock in the other mode; release it first"
)
_HELD_ALREADY = Failure(Code.MALFORMED, "one of the locks is held or waited for already")
_LOCK_FULL = Failure(
    Code.NO_ROOM, f"{WAITS_PER_LOCK_MAX} wait for this lock or hold it already; retry later"
)
TABLE_FULL = Failure(Code.NO_ROOM, f"{LOCKS_MAX} locks are held; release some and retry")


class LockTable:
    """Applies lock operations, using the parts built in `__init__`."""

    def __init__(self) -> None:
        self.notes: deque[str] = deque(maxlen=NOTES_KEPT)
        """Log lines that the plugin emits if this node leads."""
        self.index = ClaimIndex()
        self.deferrals = Deferrals()
        self.events = EventLog()
        self.ages = Ages()
        self._granter = Granter(self.index, self.deferrals, self.events)
        self.resolver = DeadlockResolver(self.index, self._granter, self.notes.append)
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
            SetLockTimeout: self._set_timeout,
            ReleaseTimed: self._release_timed,
            ExpireLock: self._expire,
            ResumeGranting: self._open,
            SetDetection: self._set_detection,
            BreakDeadlock: self.resolver.break_cycle,
        }

    def attach(self, replica: Replica) -> None:
        sessions = replica.machines["session"]
        assert isinstance(sessions, SessionTable)
        self._sessions = sessions
        self.resolver.name_of = sessions.name_of
        self._granter.alive = sessions.sessions

    @property
    def alive(self) -> Mapping[SessionId, object]:
        """The sessions that have not ended."""
        return self._sessions.sessions

    def deadlines_pending(self) -> bool:
        return bool(self.deferrals.until or self.index.timeouts.until)

    def may_unload(self) -> bool:
        return True

    def release(self) -> list[Any]:
        return [*self.index.release(), self._apply]

    def apply(self, moment: Moment, operation: Any) -> Result:
        self._granter.budget = STEP
        if self.index.copy_on_write:
            self.index.unshare(moment.session)
        if moment.time_us >= self.ages.due_us:
            self.ages.mark(moment)
        return self._apply[type(operation)](moment, operation)

    def query(self, moment: Moment, query: Any, readable: inspection.Readable = None) -> Result:
        return inspection.run_query(
            self.index, self.events, query, self._sessions.name_of, readable
        )

    def claimed_names(self, session: SessionId) -> list[str]:
        """The locks that a session holds or waits for."""
        return [claim.name for claim in self.index.claims.get(session, {}).values()]

    def end_session(self, moment: Moment, session: SessionId, limit: int) -> int:
        count = self._end_requester(moment, session, limit)
        return count if count == limit else count + self._end_claims(moment, session, limit - count)

    def _end_requester(self, moment: Moment, session: SessionId, limit: int) -> int:
        """Drop the unconfirmed grants that no other requester can confirm."""
        grants = self.index.unconfirmed.get(session)
        if grants is None:
            return 0
        self._granter.budget = STEP
        self.ages.mark(moment)
        claims = [grants[number] for number in sorted(grants)[:limit]]
        for claim in claims:
            if others := tuple(one for one in claim.requesters if one[0] != session):
                self.index.put(replace(claim, requesters=others))
            else:
                self._granter.drop(claim, "expired")
        self._granter.advance_all(moment, {claim.name: None for claim in claims})
        return len(claims)

    def _end_claims(self, moment: Moment, session: SessionId, limit: int) -> int:
        index = self.index
        if index.copy_on_write:
            index.unshare(session)
        claims = index.claims.get(session)
        if claims is None:
            return 0
        self._granter.budget = STEP
        self.ages.mark(moment)
        expired = self._sessions.expired(session)
        dropped = list(islice(claims.values(), limit))
        for claim in dropped:
            if claim.token and claim.name in index.timeouts.until:
                index.detach(claim)
                continue
            self._granter.drop(claim, "expired" if expired else "released")
            if expired and claim.token and claim.lock_delay_us:
                deadline_us = moment.time_us + claim.lock_delay_us
                self.deferrals.defer(
                    claim.name, max(deadline_us, self.deferrals.until.get(claim.name, 0))
                )
        self._granter.advance_all(moment, {claim.name: None for claim in dropped})
        ended = list(islice(index.transactions.get(session, {}).values(), limit - len(dropped)))
        for transaction in ended:
            index.remove_transaction(transaction)
        if not claims and session not in index.transactions:
            del index.claims[session]
        return len(dropped) + len(ended)

    def cancel(self, moment: Moment, result: Result) -> Failure | None:
        self._granter.budget = STEP
        self.ages.mark(moment)
        if type(result) is Granted or type(result) is GrantedAll:
            return self._undo(moment, result.grant, cancelled=True)
        if type(result) is Queued:
            return self._undo(moment, result.wait, cancelled=True)
        if type(result) is Converted and result.upgrade:
            return self._undo(moment, result.upgrade)
        if type(result) is Begun:
            self._end_owner(moment, result.transaction)
        return None

    def wait_state(self, moment: Moment, session: SessionId, number: int) -> Result | None:
        index = self.index
        if number < 0:  # asks whether this exact grant is still held
            held = index.claims.get(session, {}).get(-number)
            return Granted(-number, held.token) if held is not None and held.token else None
        claim = index.claims.get(session, {}).get(number) or index.upgrades.get(number)
        if claim is not None and claim.session == session:
            if not claim.token or (claim.upgrading and claim.upgrade == number):
                return Queued(number)
            if claim.group != number:
                return Granted(number, claim.token)
        granted = index.granted(session, number)
        if granted:
            return GrantedAll(number, tuple(claim.token for claim in granted))
        return self.resolver.failure_of(session, number)

    # Acquire

    def _acquire(self, moment: Moment, operation: Acquire) -> Result:
        index = self.index
        session = moment.session
        once = operation.once and not operation.owner
        if once and (operation.request_id or not moment.supports(rules.LOCK_REQUEST_IDS)):
            repeated = index.find_once(session, operation.name, operation.request_id)
            if repeated is not None:
                return self._add_reference(moment, operation, repeated)
        claims = index.claims.get(session)
        if claims is None:
            if session == 0:
                return NO_SESSION
            claims = index.claims[session] = {}
        elif len(claims) + len(index.transactions.get(session, ())) >= CLAIMS_PER_SESSION_MAX:
            return SESSION_FULL
        owner = None
        if operation.owner:
            owner = index.find_owner(session, operation.owner)
            refused = NO_OWNER if owner is None else self._check_owner(moment, owner, operation)
            if refused is not None:
                return refused
        name, number, shared = operation.name, moment.number, operation.shared
        if name in index.waits and self._granter.is_abandoned(
            next(iter(index.waits[name].values()))
        ):
            self._granter.advance(moment, name)  # an abandoned wait must not block shared requests
        holders = index.holders.get(name)
        if (
            name in index.waits or name in self.deferrals.until or name in index.upgrading
        ) and not (shared and self._granter.may_pass(name)):
            return self._wait(moment, operation, claims)
        if holders is None:
            used = len(index.holders) + len(self.deferrals.until)
            if used >= LOCKS_MAX and not self._has_room(moment, 1):
                return TABLE_FULL
            token = number
            holders = index.holders[name] = {}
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
            claim = replace(claim, refs=1)
            index.add_once(claim, operation.request_id)
        # Hot path: `ClaimIndex.put` and `EventLog.record` are inlined, as in `_wait`.
        holders[number] = claims[number] = claim
        if owner is not None:
            index.add_to_owner(owner, claim)
        self.events.revision += 1
        self.events.recent.append(("granted", claim))
        return Granted(number, token)

    def _wait(self, moment: Moment, operation: Acquire, claims: dict[int, Claim]) -> Result:
        index = self.index
        if not operation.wait:
            return WOULD_BLOCK
        name, number = operation.name, moment.number
        waiting = index.waits.get(name)
        if waiting is None:
            waiting = index.waits[name] = {}
        elif len(waiting) >= WAITS_PER_LOCK_MAX:
            return _LOCK_FULL
        requester, once = self._requester(moment), operation.once and not operation.owner
        claim = Claim(
            number,
            moment.session,
            moment.client,
            name,
            operation.shared,
            operation.owner,
            operation.lock_delay_us,
            token=0,
            refs=int(once),
            requesters=(requester,) if once or requester[0] != moment.session else (),
        )
        waiting[number] = claims[number] = claim
        if claim.refs:
            index.add_once(claim, operation.request_id)
        self.events.revision += 1
        self.events.recent.append(("waiting", claim))
        if operation.owner:
            index.add_to_owner(index.owners[operation.owner], claim)
        if operation.owner or operation.enclosing:
            index.nest(claim, operation.enclosing)
            return self.resolver.resolve(moment, claim, number) or Queued(number)
        return Queued(number)

    def _add_reference(self, moment: Moment, operation: Acquire, claim: Claim) -> Result:
        """Add a reference to the claim of a repeated request, and report its state."""
        if claim.shared != operation.shared:
            return _OTHER_MODE
        if not claim.token and not operation.wait:
            return WOULD_BLOCK
        if not claim.token:
            return self._join(moment, replace(claim, refs=claim.refs + 1))
        self.index.put(replace(claim, client=moment.client, refs=claim.refs + 1, requesters=()))
        return Granted(claim.number, claim.token)

    def _join(self, moment: Moment, wait: Claim) -> Result:
        """Add the calling client to the requesters of an existing wait."""
        requesters = (*wait.requesters[1 - REQUESTERS_MAX :], self._requester(moment))
        self.index.put(replace(wait, client=moment.client, requesters=requesters))
        return Queued(wait.number)

    def _requester(self, moment: Moment) -> Requester:
        return self._sessions.by_client.get(moment.client, 0), moment.client

    def _acquire_all(self, moment: Moment, operation: AcquireAll) -> Result:
        index = self.index
        session, names, first = moment.session, operation.names, moment.number
        if session == 0:
            return NO_SESSION
        claims = index.claims.setdefault(session, {})
        others = len(index.transactions.get(session, ()))
        if len(claims) + others + len(names) > CLAIMS_PER_SESSION_MAX:
            return SESSION_FULL
        if operation.owner:
            refused = self._check_owner_all(session, operation)
            if refused is not None:
                return refused
        free = all(self._granter.is_free(name, operation.shared) for name in names)
        if not free and not operation.wait:
            return WOULD_BLOCK
        if free and not self._has_room(moment, len(names)):
            return TABLE_FULL
        if not free and any(len(index.waits.get(n, ())) >= WAITS_PER_LOCK_MAX for n in names):
            return _LOCK_FULL
        moment.number += len(names) - 1  # each grant has a number of its own
        tokens: list[int] = []
        for number, name in enumerate(names, first):
            tokens.append(self._granter.next_token(moment, name) if free else 0)
            owner = operation.owner or (first if number > first else 0)
            claim = Claim(
                number,
                session,
                moment.client,
                name,
                operation.shared,
                owner,
                operation.lock_delay_us,
                token=tokens[-1],
                group=first,
            )
            index.put(claim)
            if number == owner_id(claim):
                index.ensure_owner(claim)
            if not free:
                index.nest(claim, operation.enclosing)
            self.events.record("granted" if free else "waiting", claim)
        if free:
            return GrantedAll(first, tuple(tokens))
        return self.resolver.resolve(moment, claim, first) or Queued(first)

    def _check_owner(self, moment: Moment, owner: Owner, operation: Acquire) -> Result | None:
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
                    if not claim.requesters or claim.shared != operation.shared:
                        return WAITED_FOR
                    return self._join(moment, claim) if operation.wait else WOULD_BLOCK
                mode = REENTERED_SHARED if claim.shared else REENTERED_EXCLUSIVE
                reentry = max(claim.reentry, mode)
                client = claim.client if claim.upgrading else moment.client
                if (reentry, client) != (claim.reentry, claim.client) or claim.requesters:
                    claim = replace(claim, client=client, reentry=reentry, requesters=())
                    self.index.put(claim)
                if operation.shared:
                    return Converted(number, claim.token, claim.shared)
                return self._convert(moment, claim, operation)
        return OWNER_FULL if len(owner.claims) >= CLAIMS_PER_OWNER_MAX else None

    def _check_owner_all(self, session: SessionId, operation: AcquireAll) -> Result | None:
        owner = self.index.find_owner(session, operation.owner)
        if owner is None:
            return NO_OWNER
        if owner.transaction is not None and owner.transaction.cycle:
            return deadlock(owner.transaction.cycle)
        if len(owner.claims) + len(operation.names) > CLAIMS_PER_OWNER_MAX:
            return OWNER_FULL
        return _HELD_ALREADY if any(name in owner.names for name in operation.names) else None

    # Release

    def _release(self, moment: Moment, operation: Release) -> Result:
        index = self.index
        name = operation.name
        number = operation.grant or index.oldest_once(moment.session, name)
        holders = index.holders.get(name)
        claims = index.claims.get(moment.session)
        if holders is None or claims is None or number not in claims or number not in holders:
            if operation.grant and self._waits_for(moment.session, name, number):
                self._undo(moment, number)
                return RELEASED
            return NOT_HELD if operation.grant else self._missing(moment.session, name)
        claim = claims[number]
        if operation.token and operation.token != claim.token:
            return NOT_HELD
        if index.owners or claim.upgrade or claim.refs or claim.requesters or index.timeouts.until:
            index.remove(claim)
        else:  # hot path: `ClaimIndex.remove`, inlined
            del claims[number]
            if len(holders) == 1:
                del index.holders[name]
            else:
                del holders[number]
        self.events.revision += 1
        self.events.recent.append(("released", claim))
        if name in index.waits or name in index.upgrading:
            self._granter.advance(moment, name)
        return RELEASED

    def _waits_for(self, session: SessionId, name: str, number: int) -> bool:
        claim = self.index.claims.get(session, {}).get(number) or self.index.upgrades.get(number)
        return claim is not None and (claim.session, claim.name) == (session, name)

    def _withdraw(self, moment: Moment, operation: Withdraw) -> Result:
        return self._undo(moment, operation.wait) or RELEASED

    def _missing(self, session: SessionId, name: str) -> Failure:
        """Explain why a session cannot release a lock by name."""
        for number in self.index.transactions.get(session, {}):
            if name in self.index.owners[number].names:
                return OF_TRANSACTION
        return NOT_HELD

    def _undo(self, moment: Moment, number: int, *, cancelled: bool = False) -> Failure | None:
        """Undo an acquire or upgrade. Return its failure if it had already failed.

        An undone upgrade gets its previous token back, because no caller saw the new one.
        """
        index = self.index
        session = moment.session
        claim = index.claims.get(session, {}).get(number)
        upgraded = index.upgrades.get(number)
        if claim is None and upgraded is not None:
            if upgraded.session == session and upgraded.reentry != REENTERED_EXCLUSIVE:
                token = upgraded.token if upgraded.shared else upgraded.before
                self._share(moment, upgraded, token, "withdrawn")
            return None
        if claim is None or (claim.group == number and claim.token):
            dropped = index.granted(session, number)
            if not dropped:
                return self.resolver.failure_of(session, number)
        elif claim.token and claim.requesters == (self._requester(moment),):
            dropped = [claim]  # Nobody else can confirm it.
        elif (claim.refs or len(claim.requesters)) > 1:
            requesters = list(claim.requesters)
            # Cancel comes from the requester's current session, Withdraw from a later one.
            own = self._requester(moment)
            found = [one == own if cancelled else one[1] == own[1] for one in requesters]
            place = found.index(True) if True in found else None
            if place is not None:
                del requesters[place]
            # Other requesters still rely on the claim.
            index.put(replace(claim, refs=max(0, claim.refs - 1), requesters=tuple(requesters)))
            return None
        elif claim.group and not claim.token:
            dropped = index.members(index.claims[session][claim.group])
        else:
            dropped = [claim]
        # A re-acquired claim stays until its transaction ends.
        dropped = [member for member in dropped if not member.reentry]
        for member in dropped:
            self._granter.drop(member, "released")
        self._granter.advance_all(moment, [member.name for member in dropped])
        return None

    def _force(self, moment: Moment, operation: ForceRelease) -> Result:
        name, name_of = operation.name, self._sessions.name_of
        holders = list(islice(self.index.holders.get(name, {}).values(), STEP))
        if operation.token and any(claim.token != operation.token for claim in holders):
            return ForceReleased(())
        for claim in holders:
            self._granter.drop(claim, "forced")
            owner = self.index.owners.get(claim.owner)
            if owner is not None and owner.transaction is not None:
                self.index.put_transaction(replace(owner.transaction, taken=name))
            moment.notify(claim.client, RevokeNotification(claim.session, claim.number, name))
        self._granter.advance_all(moment, (name,))
        taken = tuple((name_of(c.session), c.session, c.number) for c in holders)
        if taken:
            by = name_of(moment.session) or f"client {moment.client:x}"
            of = ", ".join(f"{who!r} (session {session})" for who, session, _ in taken[:8])
            self.notes.append(f"lock {name!r} was taken by force from {of} by {by!r}")
        return ForceReleased(taken)

    # Timeouts

    def _set_timeout(self, moment: Moment, operation: SetLockTimeout) -> Result:
        claim = self._timed_grant(moment.session, operation.name, operation.token)
        if claim is None:
            return NOT_HELD
        self.index.timeouts.defer(claim.name, moment.time_us + operation.timeout_us)
        return LockTimeoutSet()

    def _release_timed(self, moment: Moment, operation: ReleaseTimed) -> Result:
        claim = self._timed_grant(moment.session, operation.name, operation.token)
        if claim is None:
            return NOT_HELD
        self._granter.drop(claim, "released")
        self._granter.advance_all(moment, (claim.name,))
        return RELEASED

    def _timed_grant(self, session: SessionId, name: str, token: int) -> Claim | None:
        """Return the exclusive grant with this token, if it has a timeout or is the session's."""
        claim = next(iter(self.index.holders.get(name, {}).values()), None)
        if claim is None or claim.shared or claim.token != token:
            return None
        return claim if claim.session == session or name in self.index.timeouts.until else None

    def _expire(self, moment: Moment, operation: ExpireLock) -> Result:
        if self.index.timeouts.open(operation.name, operation.deadline_us, moment.time_us):
            (claim,) = self.index.holders[operation.name].values()
            self._granter.drop(claim, "expired")
            self._granter.advance_all(moment, (claim.name,))
        return RELEASED

    # Upgrade and downgrade

    def _upgrade(self, moment: Moment, operation: Upgrade) -> Result:
        claim = self._held(moment.session, operation.name, operation.grant)
        return NOT_HELD if claim is None else self._convert(moment, claim, operation)

    def _convert(self, moment: Moment, claim: Claim, operation: Acquire | Upgrade) -> Result:
        """Make a grant exclusive. While the upgrade waits, the shared grant stays held."""
        name, number = claim.name, moment.number
        if not claim.shared:
            return Converted(claim.number, claim.token, shared=False)
        if claim.upgrade:
            return WAITED_FOR
        if name not in self.deferrals.until and len(self.index.holders[name]) == 1:
            self._granter.make_exclusive(moment, claim, number)
            # A shared AcquireAll now waits for this owner, which can close a cycle.
            done = Converted(claim.number, number, shared=False, upgrade=number)
            return self.resolver.resolve(moment, claim, number) or done
        if not operation.wait:
            return WOULD_BLOCK
        self.index.ensure_owner(claim)
        self.index.put(converted(claim, shared=True, token=claim.token, upgrade=number))
        self.index.nest(claim, operation.enclosing)
        self.events.record("waiting", claim)
        return self.resolver.resolve(moment, claim, number) or Queued(number)

    def _downgrade(self, moment: Moment, operation: Downgrade) -> Result:
        claim = self._held(moment.session, operation.name, operation.grant)
        if claim is None:
            return NOT_HELD
        if not claim.shared:
            self._share(moment, claim, claim.token, "downgraded")
        return Converted(claim.number, claim.token, shared=True)

    def _share(self, moment: Moment, claim: Claim, token: int, kind: str) -> None:
        """Make a grant shared and cancel any pending upgrade."""
        shared = converted(claim, shared=True, token=token)
        self.index.put(shared)
        self.index.timeouts.until.pop(claim.name, None)
        self.events.record(kind, shared)
        self._granter.advance_all(moment, (claim.name,))

    def _held(self, session: SessionId, name: str, number: int) -> Claim | None:
        claim = self.index.claims.get(session, {}).get(number)
        return claim if claim is not None and claim.token and claim.name == name else None

    # Transactions

    def _begin(self, moment: Moment, operation: BeginTransaction) -> Result:
        index = self.index
        session, number = moment.session, moment.number
        if session == 0:
            return NO_SESSION
        claims = index.claims.setdefault(session, {})
        if len(claims) + len(index.transactions.get(session, ())) >= CLAIMS_PER_SESSION_MAX:
            return SESSION_FULL
        if 0 < operation.first < number and not index.is_used(operation.first):
            number = operation.first
        index.put_transaction(Transaction(number, session, moment.client, begun=True))
        return Begun(number)

    def _commit(self, moment: Moment, operation: Commit) -> Result:
        transaction = self.index.transactions.get(moment.session, {}).get(operation.transaction)
        if transaction is None or not transaction.begun:
            return Failure(Code.NOT_HELD, "the transaction has ended")
        self._end_owner(moment, transaction.number)
        return deadlock(transaction.cycle) if transaction.cycle else Ended(transaction.taken)

    def _abort(self, moment: Moment, operation: Abort) -> Result:
        self._end_owner(moment, operation.owner)
        return _ENDED

    def _end_owner(self, moment: Moment, number: int) -> None:
        """Drop all claims of one of this session's owners."""
        index = self.index
        owner = index.owners.get(number)
        if owner is not None and owner.session == moment.session:
            claims = list(owner.claims.values())
        else:
            claim = index.claims.get(moment.session, {}).get(number)
            claims = [claim] if claim is not None and not claim.owner else []
        for claim in claims:
            self._granter.drop(claim, "released")
        transaction = index.transactions.get(moment.session, {}).get(number)
        if transaction is not None:
            index.remove_transaction(transaction)
        self._granter.advance_all(moment, {claim.name: None for claim in claims})

    # Commands from the leader

    def _open(self, moment: Moment, operation: ResumeGranting) -> Result:
        if self.deferrals.open(operation.name, operation.deadline_us, moment.time_us):
            self._granter.advance_all(moment, (operation.name,))
        return RELEASED

    def _set_detection(self, moment: Moment, operation: SetDetection) -> Result:
        self.resolver.set_detection(operation.mode)
        return RELEASED

    # Snapshots

    def snapshot(self) -> Iterable[bytes]:
        return snapshot.capture(self.index, self.deferrals, self.events, self.resolver)

    def restore(self, chunk: bytes) -> None:
        snapshot.restore(self.index, self.deferrals, self.events, self.resolver, chunk)

    def restored(self) -> None:
        self.index.finish_restore()
        self.deferrals.rebuild()

    def _has_room(self, moment: Moment, more: int) -> bool:
        held = len(self.index.claims.get(moment.session, ())) + more
        most = limit_for_session(held, LOCKS_MAX, moment.supports(rules.RESERVES))
        return len(self.index.holders) + len(self.deferrals.until) + more <= most

    def largest_holder(self) -> Largest:
        return self._sessions.largest_holder(self.index.claims)

    def size(self) -> int:
        """Records in the state."""
        claims = sum(map(len, self.index.claims.values())) + len(self.index.claims)
        return claims + len(self.deferrals.until) + sum(map(len, self.index.transactions.values()))

    def check(self) -> None:
        """Assert the invariants."""
        self.index.check_indexes(self._sessions.sessions, self._sessions.ending)
        self._granter.check()
        self.resolver.check()
        self.deferrals.check()
