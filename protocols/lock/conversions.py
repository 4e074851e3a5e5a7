"""Making a grant exclusive or shared, taking it away, and undoing what was asked for.

The law: an upgrade goes before all who wait, keeps its shared grant until it is granted, and is
undone to the token it had then: nobody saw the one it was given.
"""

from __future__ import annotations

from itertools import islice

from msgspec.structs import replace

from ..errors import Code
from ..plugin import Failure, Moment, Result, SessionId
from .claims import Claim
from .deadlock import owner_id
from .granting import STEP, converted
from .messages import (
    Converted,
    Downgrade,
    ForceRelease,
    ForceReleased,
    LostLater,
    Queued,
    Upgrade,
)
from .owners import Owning

WOULD_BLOCK = Failure(Code.WOULD_BLOCK, "the lock is held or waited for")
NOT_HELD = Failure(Code.NOT_HELD, "this grant is not held (any more)")
OF_TRANSACTION = Failure(Code.NOT_HELD, "a transaction holds this lock, until it ends")
WAITED_FOR = Failure(Code.NO_ROOM, "it waits for this lock already; retry later")

ASKERS_MAX = 64
"""Requesters recorded per wait."""


class Converting(Owning):
    """What is done with a claim once it is there."""

    def _join(self, moment: Moment, wait: Claim) -> Result:
        """Add the calling client to the requesters of an existing wait."""
        askers = (*wait.askers[1 - ASKERS_MAX :], self._asker(moment))
        self.put(replace(wait, client=moment.client, askers=askers))
        return Queued(wait.number)

    def _upgrade(self, moment: Moment, operation: Upgrade) -> Result:
        claim = self._held(moment.session, operation.name, operation.grant)
        return NOT_HELD if claim is None else self._convert(moment, claim, operation.wait)

    def _convert(self, moment: Moment, claim: Claim, wait: bool) -> Result:
        """Make a grant exclusive. While the upgrade waits, the shared grant stays held."""
        name, number = claim.name, moment.number
        if not claim.shared:
            return Converted(claim.number, claim.token, False)
        if claim.upgrade:
            return WAITED_FOR
        if name not in self.deferred and len(self.holders[name]) == 1:
            self._make_exclusive(moment, claim, number)
            # A shared AcquireAll now waits for this owner, which can close a cycle.
            done = Converted(claim.number, number, False, number)
            return self._resolve(moment, owner_id(claim), number) or done
        if not wait:
            return WOULD_BLOCK
        self.nest(claim)
        self.put(converted(claim, True, claim.token, number, 0))
        self._record("waiting", claim)
        return self._resolve(moment, owner_id(claim), number) or Queued(number)

    def _downgrade(self, moment: Moment, operation: Downgrade) -> Result:
        claim = self._held(moment.session, operation.name, operation.grant)
        if claim is None:
            return NOT_HELD
        if not claim.shared:
            self._share(moment, claim, claim.token, "downgraded")
        return Converted(claim.number, claim.token, True)

    def _share(self, moment: Moment, claim: Claim, token: int, kind: str) -> None:
        """Make a grant shared and cancel any pending upgrade."""
        shared = converted(claim, True, token, 0, 0)
        self.put(shared)
        self._record(kind, shared)
        self._advance_all(moment, (claim.name,))

    def _missing(self, session: SessionId, name: str) -> Failure:
        """Explain why a session cannot release a lock by name."""
        for number in self.transactions.get(session, {}):
            if name in self.owners[number].names:
                return OF_TRANSACTION
        return NOT_HELD

    def _held(self, session: SessionId, name: str, number: int) -> Claim | None:
        claim = self.claims.get(session, {}).get(number)
        return claim if claim is not None and claim.token and claim.name == name else None

    def _undo(self, moment: Moment, number: int, *, cancelled: bool = False) -> Failure | None:
        """Undo an acquire or upgrade. Return its failure if it had already failed.

        An undone upgrade gets its previous token back, because no caller saw the new one.
        """
        session = moment.session
        claim = self.claims.get(session, {}).get(number)
        upgraded = self.upgrades.get(number)
        if claim is None and upgraded is not None:
            if upgraded.session == session and upgraded.again < 2:
                token = upgraded.token if upgraded.shared else upgraded.before
                self._share(moment, upgraded, token, "withdrawn")
            return None
        if claim is None or (claim.group == number and claim.token):
            dropped = self.granted(session, number)
            if not dropped:
                return self._failure(session, number)
        elif (claim.asks or len(claim.askers)) > 1:
            askers = list(claim.askers)
            # Cancel comes from the requester's current session, Withdraw from a later one.
            own = self._asker(moment)
            found = [one == own if cancelled else one[1] == own[1] for one in askers]
            place = found.index(True) if True in found else None
            if place is not None:
                del askers[place]
            # Other requesters still rely on the claim.
            self.put(replace(claim, asks=max(0, claim.asks - 1), askers=tuple(askers)))
            return None
        elif claim.group and not claim.token:
            dropped = self.members(self.claims[session][claim.group])
        else:
            dropped = [claim]
        # A re-acquired claim stays until its transaction ends.
        dropped = [member for member in dropped if not member.again]
        for member in dropped:
            self._drop(member, "released")
        self._advance_all(moment, [member.name for member in dropped])
        return None

    def _force(self, moment: Moment, operation: ForceRelease) -> Result:
        name, name_of = operation.name, self._sessions.name_of
        holders = list(islice(self.holders.get(name, {}).values(), STEP))
        for claim in holders:
            self._drop(claim, "forced")
            owner = self.owners.get(claim.owner)
            if owner is not None and owner.transaction is not None:
                self.enroll(replace(owner.transaction, taken=name))
            moment.tell(claim.client, LostLater(claim.session, claim.number, name))
        self._advance_all(moment, (name,))
        taken = tuple((name_of(c.session), c.session, c.number) for c in holders)
        if taken:
            by = name_of(moment.session) or f"client {moment.client:x}"
            of = ", ".join(f"{who!r} (session {session})" for who, session, _ in taken[:8])
            self.notes.append(f"lock {name!r} was taken by force from {of} by {by!r}")
        return ForceReleased(taken)
