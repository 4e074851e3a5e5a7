"""Checks mutual exclusion, fencing tokens and deadlock victims as the clients observe them."""

from __future__ import annotations

from collections.abc import Container

import msgspec

from .....clients.core.records import Session
from .....clients.locks.grant import Grant
from .....nodes.engine.engine import Engine
from .....protocols.coordination.messages import InspectSemaphore, SemaphoreState
from .....protocols.lock.messages import ListLocks, LockStates
from .....protocols.plugin import CONTROL
from .....protocols.session.messages import ListSessions, SessionList
from ..violation import Violation
from .base import Checker, Client

SEMAPHORE, PERMITS = "pool", 2


class Hold(msgspec.Struct, eq=False):
    """A client's belief that it holds a lock, until it releases it or its session times out."""

    client: Client
    name: str
    shared: bool
    token: int
    session: Session
    ended: bool = False
    suspended: bool = False
    """The transaction is waiting for a response and relies on no lock meanwhile."""

    @classmethod
    def of(cls, client: Client, grant: Grant) -> Hold:
        return cls(client, grant.name, grant.mode == "shared", grant.token, grant._session)

    def may_be_active(self) -> bool:
        """Whether the client relies on the lock now or may do so later."""
        return not self.ended and self.client.session_valid(self.session)

    def active(self) -> bool:
        return not self.suspended and self.may_be_active()


class LockChecker(Checker):
    def __init__(self) -> None:
        self._holds: dict[str, list[Hold]] = {}
        self._last: dict[str, tuple[int, bool]] = {}
        self._holders: dict[tuple[str, int], list[str]] = {}
        self._permits: list[Hold] = []
        self.enclosing: set[int] = set()
        """The owners that have had another nested in them."""

    def granted(self, hold: Hold) -> None:
        """A client starts or resumes relying on a lock."""
        name, token = hold.name, hold.token
        if not hold.may_be_active():
            return
        known = self._holds.get(name, ())
        others = [other for other in known if other.may_be_active() and other is not hold]
        for other in others:
            if other.active() and not (hold.shared and other.shared):
                raise Violation(
                    f"{hold.client.name} (token {token}) and {other.client.name} (token"
                    f" {other.token}) both believe that they hold {name!r}"
                )
        last, last_shared = self._last.get(name, (0, False))
        if hold not in known:  # otherwise a transaction resumes with the same token
            if token < last or (token == last and not (hold.shared and last_shared)):
                raise Violation(f"{hold.client.name} holds {name!r} by token {token} after {last}")
            self._last[name] = (token, hold.shared)
            self._holders.setdefault((name, token), []).append(hold.client.name)
        self._holds[name] = [*others, hold]

    def shared(self, hold: Hold) -> None:
        """An exclusive holder requested a downgrade."""
        hold.shared = True
        if self._last.get(hold.name, (0, False))[0] == hold.token:
            self._last[hold.name] = (hold.token, True)

    def upgraded(self, hold: Hold, token: int) -> None:
        if not hold.may_be_active():
            return
        if token == hold.token:
            self._alone(hold)
        else:
            self._holds[hold.name].remove(hold)
            hold.shared, hold.token = False, token
        self.granted(hold)

    def permitted(self, hold: Hold) -> int:
        """A client starts relying on a permit. Return how many do."""
        self._permits = [each for each in (*self._permits, hold) if each.active()]
        if len(self._permits) > PERMITS:
            names = [each.client.name for each in self._permits]
            raise Violation(f"{names} all believe that they hold one of {PERMITS} permits")
        return len(self._permits)

    def _alone(self, hold: Hold) -> None:
        """A downgrade never took effect, so no other client may have shared its token."""
        holders = self._holders[hold.name, hold.token]
        if len(holders) > 1:
            raise Violation(
                f"{hold.client.name} holds {hold.name!r} alone by token {hold.token}, which"
                f" {holders} shared"
            )
        hold.shared = False
        if self._last.get(hold.name, (0, False))[0] == hold.token:
            self._last[hold.name] = (hold.token, False)

    def victim(self, owner: int, edges: list[tuple[int, int, str]]) -> bool:
        """Check that a deadlock victim is the youngest waiter of a closed cycle. Return whether
        the cycle passes through an enclosing owner."""
        follows = zip(edges, [*edges[1:], *edges[:1]], strict=True)
        enclosing = {edge[1] for edge, following in follows if edge[1] != following[0]}
        if not edges or not enclosing <= self.enclosing:
            raise Violation(f"{owner} was aborted for {edges}, which is no cycle")
        if owner != max(waiter for waiter, _, _ in edges):
            raise Violation(f"{owner} was aborted, and is not the youngest of {edges}")
        return bool(enclosing)

    def lost(self, client: str, session: int, left_s: float) -> None:
        """A session was lost with `left_s` remaining by its client's clock."""
        if left_s > 0:
            raise Violation(f"session {session} of {client} ended {left_s:.3f} s before its time")

    def unfinished(self, engine: Engine, sessions: Container[int]) -> str:
        """Find claims of open sessions that were cancelled but not released."""
        for lock in _locks(engine).locks:
            for row in (*lock.holders, *lock.waiters):
                if row[1] in sessions:
                    return f"held or waiting, though given up: {lock}"
        replica = engine.replicas[CONTROL]
        state = replica.machines["coordination"].query(replica.moment, InspectSemaphore(SEMAPHORE))
        assert isinstance(state, SemaphoreState)
        return f"permits are missing: {state}" if state.exists and state.free != PERMITS else ""

    def leftovers(self, engine: Engine) -> str:
        locks, sessions = _locks(engine), _sessions(engine)
        if locks.locks or sessions.sessions:
            return f"left over: {locks} {sessions}"
        return ""


def _locks(engine: Engine) -> LockStates:
    replica = engine.replicas[CONTROL]
    found = replica.machines["lock"].query(replica.moment, ListLocks())
    assert isinstance(found, LockStates)
    return found


def _sessions(engine: Engine) -> SessionList:
    replica = engine.replicas[CONTROL]
    found = replica.machines["session"].query(replica.moment, ListSessions())
    assert isinstance(found, SessionList)
    return found
