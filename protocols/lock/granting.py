"""Decides which waits get a lock next, and notifies their clients.

The first wait is granted as soon as possible, together with the shared waits that follow it. An
AcquireAll (a *group*) is granted when all its locks are available. Until then it keeps its place,
and only requests that could share the lock with it may pass. One command grants at most `STEP`
waits; a lock with more is deferred to a later log entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from .. import features
from ..plugin import ClientId, Moment, SessionId
from .claims import NOT_REENTERED, REENTERED_SHARED, Claim, ClaimIndex, Requester
from .deferrals import Deferrals
from .events import EventLog
from .messages import GrantAllNotification, GrantNotification

HOLDERS_PER_LOCK_MAX = 10_000

STEP = 1_000
"""Waits granted by one command."""


class Granter:
    """Turns waits into grants. The table resets `budget` before each command."""

    def __init__(self, index: ClaimIndex, deferrals: Deferrals, events: EventLog) -> None:
        self._index = index
        self._deferrals = deferrals
        self._events = events
        self.alive: Mapping[SessionId, object] = {}
        """A view of the live sessions."""
        self.budget = STEP
        self._abandoned: list[Claim] = []
        self._obstacles: dict[int, int] = {}
        """A cache, by group: the member that last blocked it."""

    def is_free(self, name: str, shared: bool) -> bool:
        """Whether a new request would be granted immediately."""
        if name in self._deferrals.until or name in self._index.upgrading:
            return False
        if name in self._index.waits and not (shared and self.may_pass(name)):
            return False
        holders = self._index.holders.get(name)
        if holders is None:
            return True
        first = next(iter(holders.values()))
        return shared and first.shared and len(holders) < HOLDERS_PER_LOCK_MAX

    def may_pass(self, name: str) -> bool:
        """Whether a shared request may pass the queue: every wait is a shared AcquireAll."""
        if name in self._deferrals.until or name in self._index.upgrading:
            return False
        alive = self.alive
        waiting = self._index.waits[name].values()
        return all(wait.shared and wait.group and wait.session in alive for wait in waiting)

    def drop(self, claim: Claim, kind: str) -> None:
        """Remove a claim. Call `advance` on its lock after the command's last removal."""
        self._index.remove(claim)
        if claim.group and not claim.token:
            self._obstacles.pop(claim.group, None)
        self._events.record(kind if claim.token else "withdrawn", claim)

    def advance_all(self, moment: Moment, names: Iterable[str]) -> None:
        for name in names:
            if name in self._index.waits or name in self._index.upgrading:
                self.advance(moment, name)

    def advance(self, moment: Moment, name: str) -> None:
        """Grant every wait for this lock that can be granted now."""
        if name in self._deferrals.until:
            return
        pending = self._index.upgrading.get(name)
        if pending is not None:
            self._advance_upgrade(moment, next(iter(pending.values())))
            return
        while name in self._index.waits:
            granted, group = self._next(moment, name)
            abandoned, self._abandoned = self._abandoned, []
            for wait in abandoned:
                self.drop(wait, "withdrawn")
            if granted:
                self._grant(moment, name, granted)
            if group is not None:
                self._grant_group(moment, group)
            elif not abandoned:  # otherwise a group may have been waiting behind them
                return

    def _next(self, moment: Moment, name: str) -> tuple[list[Claim], Claim | None]:
        """Return the waits that can be granted now, and the ready group after them, if any."""
        alive = self.alive
        holders = self._index.holders.get(name)
        held = len(holders) if holders else 0
        granted: list[Claim] = []
        passed = False
        if holders and not next(iter(holders.values())).shared:
            return granted, None
        for wait in self._index.waits[name].values():
            if wait.session not in alive:
                break  # the session's cleanup withdraws it and advances this lock
            if self.is_abandoned(wait):
                self._abandoned.append(wait)
                continue
            if not wait.shared and (held or granted or passed):
                break
            if held + len(granted) >= HOLDERS_PER_LOCK_MAX:
                break
            if len(granted) >= self.budget:
                self._deferrals.defer(name, moment.time_us)
                break
            if wait.group:
                if self._ready(moment, wait):
                    return granted, wait
                if not wait.shared:
                    break
                passed = True
                continue
            granted.append(wait)
            if not wait.shared:
                break
        return granted, None

    def _live_requesters(self, wait: Claim) -> list[ClientId]:
        """Requesters whose own session is alive. A crashed gateway withdraws nothing."""
        alive = self.alive
        return [client for session, client in wait.requesters if session in alive]

    def is_abandoned(self, wait: Claim) -> bool:
        return bool(wait.requesters) and not self._live_requesters(wait)

    def _live_refs(self, wait: Claim) -> int:
        """The reference count less dead requesters. Only the latest requesters are recorded."""
        if not wait.requesters or not wait.refs:
            return wait.refs
        return max(1, wait.refs - len(wait.requesters) + len(self._live_requesters(wait)))

    def _grant(self, moment: Moment, name: str, granted: list[Claim]) -> None:
        token = self.next_token(moment, name)
        for wait in granted:
            self._hold(moment, wait, token)
            for client in dict.fromkeys(self._live_requesters(wait)) or (wait.client,):
                moment.notify(client, GrantNotification(wait.session, wait.number, token))
        self.budget -= len(granted)

    def _hold(self, moment: Moment, wait: Claim, token: int) -> None:
        reentered = not wait.refs and len(wait.requesters) > 1
        requesters: tuple[Requester, ...] = ()
        if wait.requesters and moment.supports(features.UNCONFIRMED_GRANTS):
            others = [one for one in wait.requesters if one[0] != wait.session]
            requesters = tuple(one for one in others if one[0] in self.alive)
        claim = Claim(
            wait.number,
            wait.session,
            wait.client,
            wait.name,
            wait.shared,
            wait.owner,
            wait.lock_delay_us,
            token,
            wait.group,
            refs=self._live_refs(wait),
            reentry=REENTERED_SHARED if reentered else NOT_REENTERED,
            requesters=requesters,
        )
        self._index.put(claim)
        self._events.record("granted", claim)

    def next_token(self, moment: Moment, name: str) -> int:
        """The token for a grant made now: the current holders' token, or a new one."""
        holders = self._index.holders.get(name)
        return next(iter(holders.values())).token if holders else moment.number

    def _grantable_first(self, wait: Claim) -> bool:
        """Whether a wait could be granted, ignoring the other locks of its group."""
        return wait.session in self.alive and self._grantable(wait)

    # Upgrades

    def _advance_upgrade(self, moment: Moment, claim: Claim) -> None:
        if len(self._index.holders[claim.name]) == 1 and claim.session in self.alive:
            self.make_exclusive(moment, claim, claim.upgrade)
            notification = GrantNotification(claim.session, claim.upgrade, moment.number)
            moment.notify(claim.client, notification)

    def withdraw_upgrade(self, claim: Claim) -> None:
        """Keep a grant shared. Call `advance` on its lock afterwards."""
        shared = converted(claim, shared=True, token=claim.token)
        self._index.put(shared)
        self._events.record("withdrawn", shared)

    def make_exclusive(self, moment: Moment, claim: Claim, upgrade: int) -> Claim:
        upgraded = converted(
            claim, shared=False, token=moment.number, upgrade=upgrade, before=claim.token
        )
        self._index.put(upgraded)
        self._events.record("upgraded", upgraded)
        return upgraded

    # Groups

    def _ready(self, moment: Moment, wait: Claim) -> bool:
        """Whether every member of this wait's group can be granted."""
        claims = self._index.claims[wait.session]
        obstacle = claims.get(self._obstacles.get(wait.group, wait.group))
        if obstacle is not None and not self._grantable(
            obstacle, reached=obstacle.number == wait.number
        ):
            return False
        members = self._index.members(claims[wait.group])
        for member in members:
            # Only compatible waits precede `wait` itself.
            if not self._grantable(member, reached=member.number == wait.number):
                self._obstacles[wait.group] = member.number
                return False
        # Checked last: a restored replica has no cached obstacle and must decide the same.
        if self.budget < min(len(members), STEP):
            self._deferrals.defer(wait.name, moment.time_us)
            return False
        return True

    def _grantable(self, wait: Claim, *, reached: bool = False) -> bool:
        """Whether nothing blocks this wait. With `reached`, earlier waits are not checked."""
        name = wait.name
        if name in self._deferrals.until or name in self._index.upgrading:
            return False
        holders = self._index.holders.get(name)
        if holders:
            shared = wait.shared and next(iter(holders.values())).shared
            if not shared or len(holders) >= HOLDERS_PER_LOCK_MAX:
                return False
        if reached:
            return True
        alive = self.alive
        for earlier in self._index.waits[name].values():
            if earlier.number == wait.number:
                return True
            if not (wait.shared and earlier.shared) or earlier.session not in alive:
                return False  # as in `_next`, an ended session's wait is not overtaken
        return False

    def _grant_group(self, moment: Moment, wait: Claim) -> None:
        members = self._index.members(self._index.claims[wait.session][wait.group])
        tokens = tuple(self.next_token(moment, member.name) for member in members)
        for member, token in zip(members, tokens, strict=True):
            self._hold(moment, member, token)
        self._obstacles.pop(wait.group, None)
        self.budget -= len(members)
        moment.notify(wait.client, GrantAllNotification(wait.session, wait.group, tokens))

    def check(self) -> None:
        """Assert that holders are compatible and that no grantable request is left waiting."""
        index = self._index
        for holding in index.holders.values():
            assert len(holding) == 1 or all(claim.shared for claim in holding.values())
            assert len({claim.token for claim in holding.values()}) == 1, "one epoch, one token"
        for name, waiting in index.waits.items():
            assert list(waiting) == sorted(waiting), "first come, first served"
            for wait in waiting.values():
                if not self._grantable_first(wait):
                    break
                assert wait.group, f"{name}: the first wait could be granted"
                members = index.members(index.claims[wait.session][wait.group])
                ready = all(self._grantable(member) for member in members)
                assert not ready, f"{name}: what waits for several locks could be granted"
        for name, pending in index.upgrading.items():
            ready = len(index.holders[name]) == 1 and name not in self._deferrals.until
            first = next(iter(pending.values()))
            assert not ready or first.session not in self.alive, f"{name}: upgrade"


def converted(claim: Claim, shared: bool, token: int, upgrade: int = 0, before: int = 0) -> Claim:
    reentry = min(claim.reentry, REENTERED_SHARED)
    return replace(
        claim,
        shared=shared,
        token=token,
        upgrade=upgrade,
        before=before,
        reentry=reentry,
        requesters=(),
    )
