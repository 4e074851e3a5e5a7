"""Stores lock grants, waits and transactions, and the indexes over them.

`claims`, `transactions`, `request_ids`, `nestings` and `timeouts` are replicated state. The indexes
are derived, but must have the same order on every replica: it decides who is notified, granted or
aborted first.

Most grants are their own owner and never wait for a second lock, so they are indexed only by
session and by lock. `owners` holds only transactions, nested locks, enclosing owners and grants
that wait for an upgrade.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable
from typing import Any, TypeAlias

import msgspec

from ..plugin import ClientId, SessionId
from .deferrals import Deferrals
from .messages import ExpireLock

NAMES_MAX = 1_000
"""Locks in one AcquireAll."""

NOT_REENTERED, REENTERED_SHARED, REENTERED_EXCLUSIVE = range(3)
"""Values of `Claim.reentry`, from weakest to strongest."""

Edge: TypeAlias = tuple[int, int, str]
"""(waiting owner, holding owner, lock name)."""


Requester: TypeAlias = tuple[SessionId, ClientId]
"""The session and id of a client (such as the HTTP gateway) that acts for another session."""


class Claim(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A grant, or a wait while `token` is 0. The field order is part of the snapshot format.

    - `number`: the operation number of the Acquire, which identifies the claim.
    - `group`: the first number of the AcquireAll it belongs to.
    - `upgrade`: the Upgrade it waits for (if shared) or that made it exclusive.
    - `before`: its token before that upgrade.
    - `refs`: the reference count of a claim requested with `once`; otherwise 0.
    - `reentry`: whether its transaction re-acquired it, and its mode at the time.
    - `requesters`: the clients that requested this wait on behalf of its session. A grant keeps
      them while it is unconfirmed.
    """

    number: int
    session: SessionId
    client: ClientId
    name: str
    shared: bool
    owner: int
    lock_delay_us: int
    token: int
    group: int = 0
    upgrade: int = 0
    before: int = 0
    refs: int = 0
    reentry: int = NOT_REENTERED
    requesters: tuple[Requester, ...] = ()

    @property
    def request_number(self) -> int:
        """The operation number by which the client identifies this wait."""
        return self.upgrade or self.group or self.number

    @property
    def upgrading(self) -> bool:
        return self.upgrade > 0 and self.shared

    @property
    def is_detached(self) -> bool:
        """Whether this grant has outlasted its session. Its number then stands in for one."""
        return self.session == self.number


class Nesting(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The enclosing owners of a wait for the lock `name`. Part of the snapshot format."""

    number: int
    session: SessionId
    name: str
    owners: tuple[int, ...]


class Transaction(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A transaction or, if not `begun`, a deadlock victim that its client has not yet aborted.

    For a victim, `cycle` is the deadlock and `waits` lists the operations that failed. `taken`
    names a lock that was force-released.
    """

    number: int
    session: SessionId
    client: ClientId
    begun: bool
    waits: tuple[int, ...] = ()
    cycle: tuple[Edge, ...] = ()
    taken: str = ""


class Owner(msgspec.Struct):
    """Index of one owner's claims. `waits` includes pending upgrades; `names` maps each lock to its
    claim numbers, in order."""

    session: SessionId
    transaction: Transaction | None = None
    claims: dict[int, Claim] = {}
    waits: dict[int, Claim] = {}
    names: dict[str, tuple[int, ...]] = {}


class ClaimIndex:
    """Keeps the claims and their indexes consistent. It makes no granting decisions."""

    def __init__(self) -> None:
        self.copy_on_write: dict[SessionId, None] = {}
        """Sessions whose claims are shared with a snapshot in progress."""
        self._snapshots = 0
        self._unsorted: dict[tuple[bool, str], None] = {}
        self._unindexed: list[Claim] = []
        self.claims: dict[SessionId, dict[int, Claim]] = {}
        """By session, ordered by number. A session stays until it ends, even without claims."""
        self.transactions: dict[SessionId, dict[int, Transaction]] = {}
        self.holders: dict[str, dict[int, Claim]] = {}
        self.waits: dict[str, dict[int, Claim]] = {}
        """By lock, in arrival order."""
        self.upgrading: dict[str, dict[int, Claim]] = {}
        """Grants waiting for an upgrade, by lock, ordered by Upgrade number."""
        self.upgrades: dict[int, Claim] = {}
        """Pending and granted upgrades, by Upgrade number."""
        self.owners: dict[int, Owner] = {}
        self.branching: dict[str, list[int]] = {}
        """By lock, sorted: the waits whose owner also waits for something else."""
        self.once: dict[tuple[SessionId, str], list[int]] = {}
        """Claims requested with `once`, by session and lock, oldest first."""
        self.request_ids: dict[int, bytes] = {}
        """The `Acquire.request_id` of each of those claims that has one."""
        self.failed: dict[int, Transaction] = {}
        """Maps each wait that ended in a deadlock to its victim."""
        self.nestings: dict[int, Nesting] = {}
        """By the claim that waits, oldest first."""
        self.nested: dict[int, dict[int, Nesting]] = {}
        """The same, by enclosing owner."""
        self.unconfirmed: dict[SessionId, dict[int, Claim]] = {}
        """The unconfirmed grants, by each requester's session, in no fixed order."""
        self.timeouts = Deferrals(ExpireLock)
        """By lock: when its exclusive grant ends, if that has a timeout."""

    def release(self) -> list[Any]:
        return [
            self.claims, self.holders, self.waits, self.owners, self.once, self.transactions,
            self.request_ids, self.nestings, self.nested, self.unconfirmed, self.timeouts.until,
        ]  # fmt: skip

    def owner_of(self, claim: Claim) -> Owner | None:
        """Return the indexed owner of a claim, or None for a standalone claim."""
        owner = self.owners.get(claim.owner or claim.number)
        return owner if owner is not None and claim.number in owner.claims else None

    def ensure_owner(self, claim: Claim) -> Owner:
        """Return the owner of a claim, creating one for a standalone claim."""
        owner = self.owner_of(claim)
        if owner is None:
            owner = self.owners[claim.number] = Owner(claim.session)
            self.add_to_owner(owner, claim)
        return owner

    def find_owner(self, session: SessionId, number: int) -> Owner | None:
        """Return the session's owner with this id, creating it from a standalone claim."""
        owner = self.owners.get(number)
        if owner is not None:
            return owner if owner.session == session else None
        claim = self.claims[session].get(number)
        return self.ensure_owner(claim) if claim is not None and not claim.owner else None

    def is_used(self, number: int) -> bool:
        """Whether this id is an owner, or a claim that could become one.

        Scanning 100,000 sessions takes 5 ms, but only retried victims need it.
        """
        return number in self.owners or any(number in rows for rows in self.claims.values())

    def put(self, claim: Claim) -> None:
        """Add a claim, or replace the one with the same number."""
        if self.copy_on_write:
            self.unshare(claim.session)
        name, number, shared = claim.name, claim.number, claim.shared
        claims = self.claims[claim.session]
        old = claims.get(number)
        if old is not None and not old.token and claim.token:
            waiting = self.waits[name]
            del waiting[number]
            if not waiting:
                del self.waits[name]
        if old is not None and old.token and old.requesters:
            self._remove_unconfirmed(old)
        if claim.token and claim.requesters:
            self._add_unconfirmed(claim)
        if number in self.nestings and claim.token and not claim.upgrading:
            self._remove_nesting(number)
        claims[number] = claim
        index = self.holders if claim.token else self.waits
        of_lock = index.get(name)
        if of_lock is None:
            index[name] = {number: claim}
        else:
            # A waiting AcquireAll can be granted after later shared requests.
            late = number not in of_lock and next(reversed(of_lock)) > number
            of_lock[number] = claim
            if late:
                index[name] = dict(sorted(of_lock.items()))
        if old is not None and old.upgrade and (old.upgrade, old.shared) != (claim.upgrade, shared):
            self._end_upgrade(old)
        if claim.upgrade:
            self.upgrades[claim.upgrade] = claim
            if shared:
                self.upgrading.setdefault(name, {})[number] = claim
        if claim.owner or number in self.owners:
            owner = self.owners.get(claim.owner) if claim.owner else self.owner_of(claim)
            if owner is not None:
                self.add_to_owner(owner, claim)

    def remove(self, claim: Claim) -> None:
        if self.copy_on_write:
            self.unshare(claim.session)
        name, number = claim.name, claim.number
        index = self.holders if claim.token else self.waits
        of_lock = index[name]
        del self.claims[claim.session][number], of_lock[number]
        if not of_lock:
            del index[name]
        if claim.token:
            self.timeouts.until.pop(name, None)
            if claim.requesters:
                self._remove_unconfirmed(claim)
            if claim.is_detached:
                del self.claims[number]
        if number in self.nestings:
            self._remove_nesting(number)
        if claim.refs:
            self._remove_once(claim)
        if claim.upgrade:
            self._end_upgrade(claim)
        key = claim.owner or number
        owner = self.owners.get(key)
        if owner is not None and number in owner.claims:
            if owner.waits:
                self._remove_wait(owner, number)
            del owner.claims[number]
            others = tuple(other for other in owner.names[name] if other != number)
            if others:
                owner.names[name] = others
            else:
                del owner.names[name]
            if not owner.claims and owner.transaction is None:
                del self.owners[key]

    def detach(self, claim: Claim) -> None:
        """Take a grant that has a timeout out of its session."""
        number, deadline_us = claim.number, self.timeouts.until[claim.name]
        self.remove(claim)
        self.claims[number] = {}
        self.put(Claim(number, number, claim.client, claim.name, False, 0, 0, claim.token))
        self.timeouts.defer(claim.name, deadline_us)

    def put_transaction(self, transaction: Transaction) -> None:
        """Add or replace a transaction."""
        session, number = transaction.session, transaction.number
        self.transactions.setdefault(session, {})[number] = transaction
        owner = self.owners.get(number)
        if owner is None:
            owner = self.owners[number] = Owner(session)
        owner.transaction = transaction
        for wait in transaction.waits:
            self.failed[wait] = transaction

    def remove_transaction(self, transaction: Transaction) -> None:
        """Remove a transaction whose claims are already gone."""
        of_session = self.transactions[transaction.session]
        del of_session[transaction.number]
        if not of_session:
            del self.transactions[transaction.session]
        for wait in transaction.waits:
            del self.failed[wait]
        owner = self.owners[transaction.number]
        owner.transaction = None
        if not owner.claims:
            del self.owners[transaction.number]

    def members(self, claim: Claim) -> list[Claim]:
        """Return all waits of an AcquireAll, given the first."""
        claims, members = self.claims[claim.session], [claim]
        while True:
            other = claims.get(claim.number + len(members))
            if other is None or other.group != claim.group:
                return members
            members.append(other)

    def granted(self, session: SessionId, first: int) -> list[Claim]:
        """Return the unreleased grants of the AcquireAll numbered `first`."""
        claims = self.claims.get(session)
        if not claims:
            return []
        found = [claims.get(number) for number in range(first, first + NAMES_MAX)]
        return [claim for claim in found if claim and claim.token and claim.group == first]

    # Snapshots

    def share(self) -> tuple[list[tuple[SessionId, dict[int, Claim]]], list[Transaction]]:
        """Return the state for a snapshot. Copying a million claims would stall the turn, so each
        session's claims are copy-on-write until `end_share`."""
        self.copy_on_write = dict.fromkeys(self.claims)
        self._snapshots += 1
        transactions = [t for of_session in self.transactions.values() for t in of_session.values()]
        return list(self.claims.items()), transactions

    def unshare(self, session: SessionId) -> None:
        """Copy a session's claims before changing them, if a snapshot shares them."""
        if session in self.copy_on_write:
            del self.copy_on_write[session]
            self.claims[session] = self.claims[session].copy()

    def end_share(self) -> None:
        self._snapshots -= 1
        if not self._snapshots:
            self.copy_on_write = {}

    def restore_claims(self, session: SessionId, rows: Iterable[Claim]) -> None:
        """Load snapshot rows. `finish_restore` sorts any that arrived out of order."""
        claims = self.claims.setdefault(session, {})
        for claim in rows:
            number = claim.number
            claims[number] = claim
            index = self.holders if claim.token else self.waits
            of_lock = index.setdefault(claim.name, {})
            if of_lock and next(reversed(of_lock)) > number:
                self._unsorted[claim.token > 0, claim.name] = None
            of_lock[number] = claim
            if claim.token and claim.requesters:
                self._add_unconfirmed(claim)
            if claim.owner or claim.upgrade or claim.refs:
                self._unindexed.append(claim)

    def finish_restore(self) -> None:
        """Build the remaining indexes after the last snapshot row."""
        for granted, name in self._unsorted:
            index = self.holders if granted else self.waits
            index[name] = dict(sorted(index[name].items()))
        unindexed = {claim.number: claim for claim in self._unindexed}
        for claim in self._unindexed:
            first = self.claims[claim.session].get(claim.owner)
            if first is not None:
                unindexed[first.number] = first
        named = {claim.owner: None for claim in self._unindexed if claim.owner}
        self._unsorted, self._unindexed = {}, []
        upgrades: list[Claim] = []
        for claim in sorted(unindexed.values(), key=lambda claim: claim.number):
            if claim.refs:
                self.add_once(claim)
            if claim.upgrade:
                upgrades.append(claim)
            if claim.owner or claim.upgrading or claim.number in named:
                owner = self.owners.setdefault(claim.owner or claim.number, Owner(claim.session))
                if claim.owner or owner.session == claim.session:
                    self.add_to_owner(owner, claim)
        for claim in sorted(upgrades, key=lambda claim: claim.upgrade):
            self.upgrades[claim.upgrade] = claim
            if claim.shared:
                self.upgrading.setdefault(claim.name, {})[claim.number] = claim
        for nesting in self.nestings.values():
            self._index_nesting(nesting)
        self.timeouts.rebuild()

    def check_indexes(self, sessions: Container[SessionId], ending: Container[SessionId]) -> None:
        """Assert that the indexes equal freshly built ones."""
        fresh = ClaimIndex()
        for of_session in self.transactions.values():
            for transaction in of_session.values():
                fresh.put_transaction(transaction)
        for session, rows in self.claims.items():
            is_detached = list(rows) == [session] and rows[session].name in self.timeouts.until
            assert session in sessions or session in ending or is_detached
            assert list(rows) == sorted(rows)
            fresh.restore_claims(session, rows.values())
        assert all(session in self.claims for session in self.transactions)
        fresh.nestings = self.nestings
        fresh.finish_restore()
        assert self.nested == fresh.nested and self.unconfirmed == fresh.unconfirmed
        assert all(session in sessions or session in ending for session in self.unconfirmed)
        for number, nesting in self.nestings.items():
            wait = self.claims[nesting.session][number]
            assert not wait.token or wait.upgrading
        for name in self.timeouts.until:
            assert [claim.shared for claim in self.holders[name].values()] == [False]
        self.timeouts.check()
        for name in ("holders", "waits", "upgrading"):
            ours, theirs = getattr(self, name), getattr(fresh, name)
            assert ours == theirs, name
            assert all(list(ours[lock]) == list(theirs[lock]) for lock in ours), name
        assert self.upgrades == fresh.upgrades
        assert self.branching == fresh.branching
        assert self.failed == fresh.failed
        assert self.once == fresh.once
        referenced = sum(c.refs > 0 for rows in self.claims.values() for c in rows.values())
        numbers = {number for of_lock in self.once.values() for number in of_lock}
        assert len(numbers) == referenced and numbers.issuperset(self.request_ids)
        for number, owner in self.owners.items():
            assert owner.claims or owner.transaction is not None
            anew = fresh.owners.get(number)
            if anew is None:  # no other claim names it as owner any more
                assert list(owner.claims) == [number]
            else:
                assert owner == anew and list(owner.waits) == list(anew.waits)
        assert all(number in self.owners for number in fresh.owners)

    # Claims requested with `once`

    def add_once(self, claim: Claim, request_id: bytes = b"") -> None:
        self.once.setdefault((claim.session, claim.name), []).append(claim.number)
        if request_id:
            self.request_ids[claim.number] = request_id

    def find_once(self, session: SessionId, name: str, request_id: bytes) -> Claim | None:
        """Return the claim of the request with this id."""
        for number in self.once.get((session, name), ()):
            if self.request_ids.get(number, b"") == request_id:
                return self.claims[session][number]
        return None

    def oldest_once(self, session: SessionId, name: str) -> int:
        """Return the number of the oldest confirmed grant, or else of the oldest claim, or 0.

        Nobody has the token of an unconfirmed grant yet, so a release is not meant for that one.
        """
        numbers, claims = self.once.get((session, name), ()), self.claims.get(session, {})
        confirmed = (one for one in numbers if claims[one].token and not claims[one].requesters)
        return next(confirmed, numbers[0] if numbers else 0)

    def _remove_once(self, claim: Claim) -> None:
        numbers = self.once[claim.session, claim.name]
        numbers.remove(claim.number)
        if not numbers:
            del self.once[claim.session, claim.name]
        self.request_ids.pop(claim.number, None)

    # Unconfirmed grants

    def _add_unconfirmed(self, claim: Claim) -> None:
        for session, _ in claim.requesters:
            self.unconfirmed.setdefault(session, {})[claim.number] = claim

    def _remove_unconfirmed(self, claim: Claim) -> None:
        for session in dict(claim.requesters):
            del self.unconfirmed[session][claim.number]
            if not self.unconfirmed[session]:
                del self.unconfirmed[session]

    # Enclosing owners

    def nest(self, wait: Claim, enclosing: Iterable[int]) -> None:
        """Record the other owners of its session that wait with a wait."""
        others = dict.fromkeys(one for one in enclosing if one != (wait.owner or wait.number))
        owners = tuple(one for one in others if self.find_owner(wait.session, one) is not None)
        if owners:
            self.nestings[wait.number] = Nesting(wait.number, wait.session, wait.name, owners)
            self._index_nesting(self.nestings[wait.number])

    def waiting_owners(self, wait: Claim) -> tuple[int, ...]:
        """Return the owners that cannot go on before a wait has ended, its own first."""
        nesting = self.nestings.get(wait.number)
        return wait.owner or wait.number, *(nesting.owners if nesting else ())

    def _index_nesting(self, nesting: Nesting) -> None:
        for owner in nesting.owners:
            self.find_owner(nesting.session, owner)  # indexes a standalone grant
            self.nested.setdefault(owner, {})[nesting.number] = nesting

    def _remove_nesting(self, number: int) -> None:
        for owner in self.nestings.pop(number).owners:
            del self.nested[owner][number]
            if not self.nested[owner]:
                del self.nested[owner]

    # Owners

    def add_to_owner(self, owner: Owner, claim: Claim) -> None:
        number = claim.number
        if number not in owner.claims:
            owner.names[claim.name] = (*owner.names.get(claim.name, ()), number)
        owner.claims[number] = claim
        if claim.token and not claim.upgrading:
            if owner.waits:
                self._remove_wait(owner, number)
            return
        waits = owner.waits
        late = number not in waits and bool(waits) and next(reversed(waits)) > number
        waits[number] = claim
        if late:
            owner.waits = dict(sorted(waits.items()))
        if len(owner.waits) == 2:
            for wait in owner.waits.values():
                self._branch(wait)
        elif len(owner.waits) > 2:
            self._branch(claim)

    def _remove_wait(self, owner: Owner, number: int) -> None:
        wait = owner.waits.pop(number, None)
        if wait is not None and owner.waits:
            self._unbranch(wait)
            if len(owner.waits) == 1:
                self._unbranch(next(iter(owner.waits.values())))

    def _branch(self, wait: Claim) -> None:
        if not wait.token:  # upgrades are not in the wait queue
            branching = self.branching.setdefault(wait.name, [])
            place = bisect_left(branching, wait.number)
            if place == len(branching) or branching[place] != wait.number:
                branching.insert(place, wait.number)

    def _unbranch(self, wait: Claim) -> None:
        if not wait.token:
            branching = self.branching[wait.name]
            del branching[bisect_left(branching, wait.number)]
            if not branching:
                del self.branching[wait.name]

    def _end_upgrade(self, claim: Claim) -> None:
        self.upgrades.pop(claim.upgrade, None)
        if claim.shared:
            pending = self.upgrading[claim.name]
            del pending[claim.number]
            if not pending:
                del self.upgrading[claim.name]
