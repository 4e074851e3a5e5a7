"""Decides which waits get a lock next, and notifies their clients.

The first wait is granted as soon as possible, together with the shared waits that follow it. An
AcquireAll (a *group*) is granted when all its locks are available. Until then it keeps its place,
and only requests that could share the lock with it may pass. One command grants at most `STEP`
waits; a lock with more is deferred to a later log entry.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Mapping
from typing import TypeAlias

from ..plugin import ClientId, Moment, SessionId
from ..replica import Replica
from ..session.machine import SessionTable
from .claims import Asker, Claim, ClaimIndex
from .messages import GrantedAllLater, GrantedLater, OpenLock

HOLDERS_PER_LOCK_MAX = 10_000

STEP = 1_000
"""Waits granted by one command."""

EVENTS_MAX = 1_000
"""Events that can be told to those who watch."""

Event: TypeAlias = tuple[str, Claim]
"""What happened, and the claim as it was then."""


class Granting(ClaimIndex):
    """`deferred` and `revision` are state; the events are derived from what was applied here."""

    def __init__(self) -> None:
        super().__init__()
        self._budget = STEP
        self._forsaken: list[Claim] = []

    def clear(self) -> None:
        super().clear()
        self.deferred: dict[str, int] = {}
        """Locks that grant nothing now, with the log time at which they may be opened."""
        self.revision = 0
        """Counts the events."""
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._deferrals: list[tuple[int, str]] = []
        self._obstacles: dict[int, int] = {}
        """By group: the member that kept it from being granted when last looked at."""

    def attach(self, replica: Replica) -> None:
        sessions = replica.machines["session"]
        assert isinstance(sessions, SessionTable)
        self._sessions = sessions

    @property
    def alive(self) -> Mapping[SessionId, object]:
        """The sessions that have not ended."""
        return self._sessions.sessions

    def deadlines_pending(self) -> bool:
        return bool(self.deferred)

    def next_deferral_us(self) -> int | None:
        """The log time at which the next deferral ends, if there is one."""
        self._settle_deferrals()
        return self._deferrals[0][0] if self._deferrals else None

    def openable(self, time_us: int, limit: int) -> list[OpenLock]:
        """Return up to `limit` commands that open locks whose deferral is over, earliest first."""
        found: list[OpenLock] = []
        while len(found) < limit:
            self._settle_deferrals()
            if not self._deferrals or self._deferrals[0][0] > time_us:
                break
            deadline_us, name = first = heapq.heappop(self._deferrals)
            while self._deferrals and self._deferrals[0] == first:
                heapq.heappop(self._deferrals)  # deferred twice with the same deadline
            found.append(OpenLock(name, deadline_us))
        for opening in found:
            heapq.heappush(self._deferrals, (opening.deadline_us, opening.name))
        return found

    def _record(self, kind: str, claim: Claim) -> None:
        self.revision += 1
        self.events.append((kind, claim))

    def _drop(self, claim: Claim, kind: str) -> None:
        """Remove a claim. Call `advance` on its lock after the command's last removal."""
        self.strike(claim)
        if claim.group and not claim.token:
            self._obstacles.pop(claim.group, None)
        self._record(kind if claim.token else "withdrawn", claim)

    def _advance_all(self, moment: Moment, names: Iterable[str]) -> None:
        for name in names:
            if name in self.waits or name in self.upgrading:
                self._advance(moment, name)

    def _advance(self, moment: Moment, name: str) -> None:
        """Grant every wait for this lock that can be granted now."""
        if name in self.deferred:
            return
        pending = self.upgrading.get(name)
        if pending is not None:
            self._advance_upgrade(moment, next(iter(pending.values())))
            return
        while name in self.waits:
            granted, group = self._next(moment, name)
            forsaken, self._forsaken = self._forsaken, []
            for wait in forsaken:
                self._drop(wait, "withdrawn")
            if granted:
                self._grant(moment, name, granted)
            if group is not None:
                self._grant_group(moment, group)
            elif not forsaken:  # otherwise a group may have been waiting behind them
                return

    def _next(self, moment: Moment, name: str) -> tuple[list[Claim], Claim | None]:
        """Return the waits that can be granted now, and the ready group after them, if any."""
        alive = self._sessions.sessions
        holders = self.holders.get(name)
        held = len(holders) if holders else 0
        granted: list[Claim] = []
        passed = False
        if holders and not next(iter(holders.values())).shared:
            return granted, None
        for wait in self.waits[name].values():
            if wait.session not in alive:
                break  # the session's cleanup withdraws it and advances this lock
            if self._is_forsaken(wait):
                self._forsaken.append(wait)
                continue
            if not wait.shared and (held or granted or passed):
                break
            if held + len(granted) >= HOLDERS_PER_LOCK_MAX:
                break
            if len(granted) >= self._budget:
                self._defer(name, moment.time_us)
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

    def _waiting_for(self, wait: Claim) -> list[ClientId]:
        """Requesters whose own session is alive. A crashed gateway withdraws nothing."""
        alive = self._sessions.sessions
        return [client for session, client in wait.askers if session in alive]

    def _is_forsaken(self, wait: Claim) -> bool:
        return bool(wait.askers) and not self._waiting_for(wait)

    def _asks_left(self, wait: Claim) -> int:
        """The reference count less dead requesters. Only the latest requesters are recorded."""
        if not wait.askers or not wait.asks:
            return wait.asks
        return max(1, wait.asks - len(wait.askers) + len(self._waiting_for(wait)))

    def _asker(self, moment: Moment) -> Asker:
        return self._sessions.by_client.get(moment.client, 0), moment.client

    def _grant(self, moment: Moment, name: str, granted: list[Claim]) -> None:
        token = self._era(moment, name)
        for wait in granted:
            self._hold(wait, token)
            for client in dict.fromkeys(self._waiting_for(wait)) or (wait.client,):
                moment.tell(client, GrantedLater(wait.session, wait.number, token))
        self._budget -= len(granted)

    def _hold(self, wait: Claim, token: int) -> None:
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
            asks=self._asks_left(wait),
            again=int(not wait.asks and len(wait.askers) > 1),
        )
        self.put(claim)
        self._record("granted", claim)

    def _era(self, moment: Moment, name: str) -> int:
        """The token for a grant made now: the current holders' token, or a new one."""
        holders = self.holders.get(name)
        return next(iter(holders.values())).token if holders else moment.number

    def _grantable_first(self, wait: Claim) -> bool:
        """Whether a wait could be granted, ignoring the other locks of its group."""
        return wait.session in self._sessions.sessions and self._grantable(wait)

    # Upgrades

    def _advance_upgrade(self, moment: Moment, claim: Claim) -> None:
        if len(self.holders[claim.name]) == 1 and claim.session in self._sessions.sessions:
            self._make_exclusive(moment, claim, claim.upgrade)
            told = GrantedLater(claim.session, claim.upgrade, moment.number)
            moment.tell(claim.client, told)

    def _make_exclusive(self, moment: Moment, claim: Claim, upgrade: int) -> Claim:
        upgraded = converted(claim, False, moment.number, upgrade, claim.token)
        self.put(upgraded)
        self._record("upgraded", upgraded)
        return upgraded

    # Groups

    def _ready(self, moment: Moment, wait: Claim) -> bool:
        """Whether every member of this wait's group can be granted."""
        claims = self.claims[wait.session]
        obstacle = claims.get(self._obstacles.get(wait.group, wait.group))
        if obstacle is not None and not self._grantable(
            obstacle, reached=obstacle.number == wait.number
        ):
            return False
        members = self.members(claims[wait.group])
        for member in members:
            # Only compatible waits precede `wait` itself.
            if not self._grantable(member, reached=member.number == wait.number):
                self._obstacles[wait.group] = member.number
                return False
        # Checked last: a restored replica has no cached obstacle and must decide the same.
        if self._budget < min(len(members), STEP):
            self._defer(wait.name, moment.time_us)
            return False
        return True

    def _grantable(self, wait: Claim, *, reached: bool = False) -> bool:
        """Whether nothing blocks this wait. With `reached`, earlier waits are not checked."""
        name = wait.name
        if name in self.deferred or name in self.upgrading:
            return False
        holders = self.holders.get(name)
        if holders:
            shared = wait.shared and next(iter(holders.values())).shared
            if not shared or len(holders) >= HOLDERS_PER_LOCK_MAX:
                return False
        if reached:
            return True
        alive = self._sessions.sessions
        for earlier in self.waits[name].values():
            if earlier.number == wait.number:
                return True
            if not (wait.shared and earlier.shared) or earlier.session not in alive:
                return False  # as in `_next`, an ended session's wait is not overtaken
        return False

    def _grant_group(self, moment: Moment, wait: Claim) -> None:
        members = self.members(self.claims[wait.session][wait.group])
        tokens = tuple(self._era(moment, member.name) for member in members)
        for member, token in zip(members, tokens, strict=True):
            self._hold(member, token)
        self._obstacles.pop(wait.group, None)
        self._budget -= len(members)
        moment.tell(wait.client, GrantedAllLater(wait.session, wait.group, tokens))

    def _defer(self, name: str, deadline_us: int) -> None:
        self.deferred[name] = deadline_us
        if len(self._deferrals) > 2 * len(self.deferred) + STEP:
            self._rebuild_deferrals()
        else:
            heapq.heappush(self._deferrals, (deadline_us, name))

    def _settle_deferrals(self) -> None:
        """Pop heap entries for locks that were opened or deferred again."""
        heap = self._deferrals
        while heap and self.deferred.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)

    def _rebuild_deferrals(self) -> None:
        self._deferrals = [(deadline_us, name) for name, deadline_us in self.deferred.items()]
        heapq.heapify(self._deferrals)


def converted(claim: Claim, shared: bool, token: int, upgrade: int, before: int) -> Claim:
    return Claim(
        claim.number,
        claim.session,
        claim.client,
        claim.name,
        shared,
        claim.owner,
        claim.lock_delay_us,
        token,
        claim.group,
        upgrade,
        before,
        claim.asks,
        min(claim.again, 1),
    )
