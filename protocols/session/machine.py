"""The session state machine of the control group.

Only a log entry ends a session: `EndSession`, a newer `OpenSession` from the same client, or an
`ExpireSession` whose deadline is unchanged and has passed in log time. Ending is final. The
session's deduplication window is deleted, so none of its requests apply any more, and its resources
are released in bounded steps.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping, Sized
from typing import Any

import msgspec

from ..common.scopes import user_of
from ..errors import Code
from ..limits.catalog import Largest
from ..limits.names import Prefixes
from ..migration import rules
from ..plugin import ClientId, Failure, Moment, Result, SessionId, StateMachine
from ..replica.commands import Window
from ..replica.replica import NO_PRINCIPAL, Replica
from .messages import (
    CleanUpSession,
    EndSession,
    ExpireSession,
    ListSessions,
    OpenSession,
    RenewSession,
    SessionEnded,
    SessionList,
    SessionOpened,
    SessionRenewed,
)

SESSIONS_MAX = 100_000
"""Sessions per cluster, including those being cleaned up."""

TTL_MIN_US, TTL_MAX_US = 1_000_000, 3_600_000_000
"""A session lives from one second to one hour without contact."""

STEP = 1_000
"""Resources of an ended session released by one command."""

EXPIRY_STEP = 64
"""The smaller step for an expiry, because one entry carries many expiries."""

LIST_BYTES_MAX = 512 * 1024
"""Approximate size limit of a `SessionList`, which must fit in a frame."""

_CHUNK = 1_000
TABLE_FULL = Failure(Code.BUSY, f"the cluster has {SESSIONS_MAX} sessions; close some and retry")
_MISDIRECTED = Failure(Code.PERMISSION_DENIED, "the session belongs to another client")
_EXPIRED = Failure(Code.SESSION_EXPIRED, "the session has ended; open a new one")
_ENDED = SessionEnded()


class Session(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A live session; `number` is the operation number that opened it."""

    number: SessionId
    client: ClientId
    attempt: int
    ttl_us: int
    deadline_us: int
    name: str


class SessionTable(StateMachine):
    """Tracks sessions and their deadlines. Call `attach` before applying anything."""

    def __init__(self) -> None:
        self.sessions: dict[SessionId, Session] = {}
        self.by_client: dict[ClientId, SessionId] = {}
        self.prefixes = Prefixes()
        self.ending: dict[SessionId, bool] = {}
        """Ended sessions that still hold resources; true if they expired or were lost."""
        self.ended = self.expirations = 0
        """Metrics, not replicated: sessions ended by their client and by expiry."""
        # One (deadline, session) per session, at or before its real deadline. It is corrected
        # lazily, so keepalives never touch the heap.
        self._heap: list[tuple[int, SessionId]] = []
        self._apply: dict[type[Any], Callable[[Moment, Any], Result]] = {
            RenewSession: self._keep_alive,
            OpenSession: self._open,
            EndSession: self._end_by_client,
            ExpireSession: self._expire,
            CleanUpSession: self._empty,
        }

    def attach(self, replica: Replica) -> None:
        self.replica = replica

    def may_unload(self) -> bool:
        return True

    def release(self) -> list[Any]:
        return [self.sessions, self.by_client, self._heap, self._apply]

    def apply(self, moment: Moment, operation: Any) -> Result:
        return self._apply[type(operation)](moment, operation)

    def query(self, moment: Moment, query: Any) -> Result:
        if type(query) is not ListSessions:
            return Failure(Code.MALFORMED, "send this query in a frame of its own")
        listed: list[tuple[int, str, int]] = []
        size = 0
        for session in self.sessions.values():
            left_ms = max(0, session.deadline_us - moment.time_us) // 1000
            listed.append((session.number, session.name, left_ms))
            size += 24 + len(session.name.encode())
            if len(listed) == 10_000 or size > LIST_BYTES_MAX:
                break
        return SessionList(tuple(listed))

    def alive(self, session: SessionId, client: ClientId) -> bool:
        found = self.sessions.get(session)
        return found is not None and found.client == client

    def expired(self, session: SessionId) -> bool:
        """Whether a session being cleaned up expired or was lost, rather than closed."""
        return self.ending.get(session, False)

    def name_of(self, session: SessionId) -> str:
        found = self.sessions.get(session)
        return found.name if found is not None else ""

    def largest_holder(self, held: Mapping[SessionId, Sized]) -> Largest:
        count, session = max(zip(map(len, held.values()), held, strict=True), default=(0, 0))
        return Largest(self.name_of(session), count)

    def commonest_client(self) -> Largest:
        return self.prefixes.largest()

    def of_user(self, user: int) -> list[SessionId]:
        return [number for number, one in self.sessions.items() if user_of(one.client) == user]

    def expire_soon(self, moment: Moment, user: int) -> None:
        """Leave a removed user's sessions one second, so that connected clients learn of the loss
        before their locks pass to others."""
        for number in self.of_user(user):
            self._shorten(moment, number)
        self._rebuild_heap()

    def detach(self, moment: Moment, numbers: Iterable[SessionId]) -> None:
        """Leave these sessions one second, and take them from their clients, so that nobody renews
        them. The clients can open others."""
        for number in numbers:
            session = self.sessions[number]
            del self.by_client[session.client]
            # As a client id, the session's number belongs to no user.
            self.by_client[number] = self.replica.windows[number].client = number
            self.sessions[number] = msgspec.structs.replace(session, client=number)
            self._shorten(moment, number)
        self._rebuild_heap()

    def _shorten(self, moment: Moment, number: SessionId) -> None:
        session = self.sessions[number]
        deadline_us = min(session.deadline_us, moment.time_us + TTL_MIN_US)
        self.sessions[number] = msgspec.structs.replace(
            session, ttl_us=TTL_MIN_US, deadline_us=deadline_us
        )

    def next_deadline_us(self) -> int | None:
        """The earliest deadline in log time; None without sessions."""
        self._fix_heap_top()
        return self._heap[0][0] if self._heap else None

    def due(self, time_us: int, limit: int) -> list[ExpireSession]:
        """At most `limit` sessions whose deadline is at or before `time_us`; earliest first."""
        found: list[ExpireSession] = []
        while len(found) < limit:
            self._fix_heap_top()
            if not self._heap or self._heap[0][0] > time_us:
                break
            deadline_us, session = heapq.heappop(self._heap)
            found.append(ExpireSession(session, deadline_us))
        for expiry in found:
            # Keep it until the expiry is applied, because the proposal may be lost.
            heapq.heappush(self._heap, (expiry.deadline_us, expiry.session))
        return found

    def snapshot(self) -> Iterable[bytes]:
        """Capture the state now and encode it lazily."""
        return _chunks(list(self.sessions.values()), list(self.ending.items()))

    def restore(self, chunk: bytes) -> None:
        sessions, ending = _decode(chunk)
        for session in sessions:
            self.sessions[session.number] = session
            self.prefixes.add(session.name)
            self.by_client[session.client] = session.number
            heapq.heappush(self._heap, (session.deadline_us, session.number))
        self.ending.update(ending)

    def size(self) -> int:
        return len(self.sessions) + len(self.ending)

    def check(self) -> None:
        windows = self.replica.windows
        assert list(self.sessions) == list(windows), "each session has its window"
        assert len(self.by_client) == len(self.sessions) == sum(self.prefixes.counts.values())
        for number, session in self.sessions.items():
            assert session.number == number
            assert self.by_client[session.client] == number
            assert windows[number].client == session.client
            assert number not in self.ending
        heap = {session: deadline_us for deadline_us, session in self._heap}
        for number, session in self.sessions.items():
            assert heap[number] <= session.deadline_us, "no deadline is looked at too late"

    def _open(self, moment: Moment, operation: OpenSession) -> Result:
        if not TTL_MIN_US <= operation.ttl_us <= TTL_MAX_US:
            return Failure(Code.MALFORMED, "session_ttl must be from 1 second to 1 hour")
        client = moment.principal or moment.client
        older = self.by_client.get(client)
        if older is not None:
            session = self.sessions[older]
            if operation.attempt == session.attempt:
                return _opened(moment, older, session.ttl_us)
            if operation.attempt < session.attempt:
                return Failure(Code.STALE_REQUEST, "this client has opened a newer session since")
            self._end(moment, older, expired=True, limit=STEP)  # its client has lost it
        has_reserve = moment.supports(rules.RESERVES)
        if not self.prefixes.admits(operation.name, self.size(), SESSIONS_MAX, has_reserve):
            return TABLE_FULL
        self.prefixes.add(operation.name)
        number, deadline_us = moment.number, moment.time_us + operation.ttl_us
        self.sessions[number] = Session(
            number, client, operation.attempt, operation.ttl_us, deadline_us, operation.name
        )
        self.by_client[client] = number
        self.replica.windows[number] = Window(client=client, responses={})
        if len(self._heap) > 2 * len(self.sessions) + STEP:
            self._rebuild_heap()
        else:
            heapq.heappush(self._heap, (deadline_us, number))
        return _opened(moment, number, operation.ttl_us)

    def _keep_alive(self, moment: Moment, operation: RenewSession) -> Result:
        session = self.sessions.get(moment.session)
        if session is None:
            return NO_PRINCIPAL if moment.principal else _EXPIRED
        self.sessions[session.number] = Session(
            session.number,
            session.client,
            session.attempt,
            session.ttl_us,
            moment.time_us + session.ttl_us,
            session.name,
        )
        return SessionRenewed(session.ttl_us)

    def _end_by_client(self, moment: Moment, operation: EndSession) -> Result:
        own = moment.session if moment.principal else 0
        session = self.sessions.get(operation.session or own)
        if session is not None:
            if session.client != (moment.principal or moment.client):
                return _MISDIRECTED
            self._end(moment, session.number, expired=operation.lost, limit=STEP)
        return _ENDED

    def _expire(self, moment: Moment, operation: ExpireSession) -> Result:
        session = self.sessions.get(operation.session)
        if (
            session is not None
            and session.deadline_us == operation.deadline_us
            and session.deadline_us <= moment.time_us
        ):
            self._end(moment, session.number, expired=True, limit=EXPIRY_STEP)
        return _ENDED

    def _empty(self, moment: Moment, operation: CleanUpSession) -> Result:
        self.replica.hosting.require_guests()  # They may have used up the previous step.
        if operation.session in self.ending:
            self._clean_up(moment, operation.session, STEP)
        return _ENDED

    def _end(self, moment: Moment, number: SessionId, *, expired: bool, limit: int) -> None:
        session = self.sessions.pop(number)
        self.prefixes.remove(session.name)
        del self.by_client[session.client]
        del self.replica.windows[number]
        self.ending[number] = expired
        if expired:
            self.expirations += 1
        else:
            self.ended += 1
        self._clean_up(moment, number, limit)

    def _clean_up(self, moment: Moment, number: SessionId, limit: int) -> None:
        """Release up to `limit` resources. The session leaves `ending` once it has none."""
        left = limit
        for machine in self.replica.machines.values():
            left -= machine.end_session(moment, number, left)
            if left <= 0:
                return
        del self.ending[number]

    def _fix_heap_top(self) -> None:
        """Bring the earliest real deadline to the top of the heap."""
        heap, sessions = self._heap, self.sessions
        while heap:
            deadline_us, number = heap[0]
            session = sessions.get(number)
            if session is None:
                heapq.heappop(heap)
            elif session.deadline_us != deadline_us:
                heapq.heapreplace(heap, (session.deadline_us, number))
            else:
                return

    def _rebuild_heap(self) -> None:
        self._heap = [(session.deadline_us, number) for number, session in self.sessions.items()]
        heapq.heapify(self._heap)


_Chunk = tuple[list[Session], list[tuple[SessionId, bool]]]
_decode = msgspec.msgpack.Decoder(_Chunk).decode


def _chunks(sessions: list[Session], ending: list[tuple[SessionId, bool]]) -> Iterable[bytes]:
    for start in range(0, len(sessions), _CHUNK):
        yield msgspec.msgpack.encode((sessions[start : start + _CHUNK], ()))
    for start in range(0, len(ending), _CHUNK):
        yield msgspec.msgpack.encode(((), ending[start : start + _CHUNK]))


def _opened(moment: Moment, session: SessionId, ttl_us: int) -> SessionOpened:
    version = moment.cluster_version if moment.supports(rules.REPORTED_VERSION) else 0
    return SessionOpened(session, ttl_us, version)
