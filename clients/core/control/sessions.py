"""Opens and ends the client's session, and extends its lease with keepalives.

A session is lost 0.95 x ttl after the last confirmed renewal was sent, so the client gives up its
locks before the cluster reassigns them. Loss is final: the client then only retries `EndSession`.
Keepalives also poll waits and watched grants, which makes up for lost notifications.
"""

from __future__ import annotations

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.session.batching import LINGER_MAX_S
from ....protocols.session.messages import (
    FAILED,
    GONE,
    GRANTED,
    EndSession,
    KeepAliveResponse,
    OpenSession,
    SessionOpened,
)
from ..locating.discovery import Discovery
from ..policy import (
    KEEPALIVE_S,
    KEEPALIVES_MAX,
    LOG_TIME_AGE_S,
    LONG_AGO,
    NEVER,
    NOT_AFTER_US,
    QUIET_S,
    next_keepalive,
)
from ..records import WAITING, Call, Keepalive, Session, remember
from ..sending.outbox import Outbox
from .calls import ControlCalls

LOST_AFTER = 0.95

RENEWAL, QUIET_RENEWAL, LINGER = 1 / 6, 1 / 3, 0.025
"""Fractions of the ttl: the age at which any keepalive renews a session, the most time between a
quiet session's renewals, and how long the leader may hold one back to share its log entry."""

REPEAT, REPEAT_DISCONNECTED = 1 / 4, 1 / 8
"""Of the ttl: how long a quiet session waits for a response, with and without a connection to the
leader. A new leader announces itself, so earlier repeats would only add to the load of a slow
one."""


def _renew_at(session: Session) -> float:
    return next_keepalive(session.confirmed_at, QUIET_RENEWAL * session.ttl_s)


class SessionManager:
    """The lifecycle of the client's sessions, of which at most one is current."""

    def __init__(
        self, calls: ControlCalls, outbox: Outbox, discovery: Discovery, name: str, ttl_s: float
    ) -> None:
        self.opening: Call | None = None
        """The `OpenSession` in flight."""
        self.keepalive_at = LONG_AGO
        """When the last keepalive was sent."""
        self._calls = calls
        self._outbox = outbox
        self._nodes = outbox.nodes
        self._discovery = discovery
        self._name = name
        self._ttl_s = ttl_s
        self._attempt = 0
        self._keepalives: dict[int, Keepalive] = {}
        self._unanswered: dict[int, Keepalive] = {}
        """Those of the last `send_keepalive` that have not reported everything."""
        self._waiting_since = LONG_AGO
        self._closing = False

    def open(self, now: float) -> None:
        if self.opening is not None or self._closing:
            return
        known_at = self._nodes.log_time_at
        if known_at is None or now - known_at > LOG_TIME_AGE_S:
            self._discovery.start(now)
            return
        self._attempt += 1
        operation = OpenSession(self._attempt, round(self._ttl_s * 1e6), self._name)
        self.opening = call = Call("session", operation, waits=True, submitted_at=now)
        call.not_after_us = self._nodes.log_time_us + NOT_AFTER_US
        self._calls.send_sessionless(call, now)

    def on_opened(self, call: Call, opened: SessionOpened, now: float) -> None:
        self.opening = None
        self._nodes.observe_response(call.submitted_at, now)
        ttl_s = opened.ttl_us / 1e6
        sent_at = call.submitted_at
        session = Session(opened.session, ttl_s, sent_at, sent_at + LOST_AFTER * ttl_s)
        if self._closing or session.is_lost(now):
            self._end(session, now)
        else:
            self._calls.attach(session)

    def on_open_failed(self, call: Call, failure: Failure) -> None:
        self.opening = None
        self._calls.finish(call, None)
        if failure.code is Code.STALE_REQUEST:
            self._nodes.log_time_at = None  # fetch the log time, then try again
        else:
            self._calls.fail_unsent(failure)

    def check_expiry(self, now: float) -> None:
        session = self._calls.session
        if session is not None and (session.lost or now >= session.lost_at):
            self.lose(session, now)

    def lose(self, session: Session, now: float) -> None:
        session.lost = True
        if session is self._calls.session:
            self._keepalives.clear()
            self._calls.detach(session)
            self._end(session, now, lost=True)

    def close(self, now: float) -> None:
        """Fail all calls and end the session, including one that is still opening."""
        self._closing = True
        session = self._calls.session
        self._calls.close(lambda call: call is self.opening or type(call.operation) is EndSession)
        if session is not None:
            session.lost = True
            self._end(session, now)

    def _end(self, session: Session, now: float, *, lost: bool = False) -> None:
        call = Call("session", EndSession(session.number, lost), waits=True, submitted_at=now)
        self._calls.send_sessionless(call, now)

    # Keepalives

    def send_keepalive(self, now: float, *, quiet: bool = False, renew: bool = False) -> float:
        """With `renew`, renew even a fresh session. Nobody waits for a `quiet` keepalive: return
        how long the leader may hold it back."""
        session = self._calls.session
        if session is None or self._nodes.leader is None:
            return 0.0
        linger_s = min(LINGER * session.ttl_s, LINGER_MAX_S) if quiet else 0.0
        renews = renew or now >= min(
            _renew_at(session), session.confirmed_at + RENEWAL * session.ttl_s
        )
        self._unanswered = self._outbox.keepalive(session, renews, linger_s, now)
        for sequence, keepalive in self._unanswered.items():
            remember(self._keepalives, sequence, keepalive, KEEPALIVES_MAX)
        self.keepalive_at = self._waiting_since = now
        return linger_s

    def repeat_at(self) -> float:
        """When a quiet session repeats its last keepalive, or `NEVER` if that has its response."""
        session = self._calls.session
        if session is None or not self._unanswered:
            return NEVER
        share = REPEAT_DISCONNECTED if self._nodes.leader in self._nodes.disconnected else REPEAT
        return self._waiting_since + min(share * session.ttl_s, QUIET_S)

    def quiet_until(self, session: Session) -> float:
        """When a quiet session's next keepalive is due."""
        if self._unanswered:
            return self.repeat_at()
        due_at = _renew_at(session)
        if session.waits or session.watched:
            due_at = min(due_at, next_keepalive(self.keepalive_at, QUIET_S))
        return max(due_at, self.keepalive_at + KEEPALIVE_S)

    def repeat_soon(self) -> None:
        """The last keepalive was refused, or its response was incomplete."""
        self._waiting_since = LONG_AGO

    def pop_keepalive(self, sequence: int) -> Keepalive | None:
        return self._keepalives.pop(sequence, None)

    def on_keepalive(
        self, sequence: int, keepalive: Keepalive, response: KeepAliveResponse, now: float
    ) -> bool:
        """Apply a keepalive response. Return whether its session is still the current one."""
        session, calls = keepalive.session, self._calls
        if session is not calls.session:
            return False
        self._nodes.observe_response(keepalive.sent_at + keepalive.linger_s, now)
        if response.failures:  # one response has room for only some of them
            self.repeat_soon()
        else:
            self._unanswered.pop(sequence, None)
        if not response.alive:
            self.lose(session, now)
            return False
        if response.kept_alive and keepalive.renews:
            session.renew(keepalive.sent_at, LOST_AFTER)
        failures, tokens = dict(response.failures), dict(response.tokens)
        polled = zip(keepalive.calls, keepalive.waits, response.wait_states, strict=False)
        for position, (call, wait, (kind, token)) in enumerate(polled):
            if call.state != WAITING or call.wait != wait or call.session is not session:
                continue
            if kind == GRANTED:
                calls.end_wait(call, tokens.get(position, token), now)
            elif kind == GONE:
                calls.resubmit(call)
            elif kind == FAILED and position in failures:
                calls.end_wait(call, failures[position], now)
        grant_states = response.wait_states[len(keepalive.calls) :]
        for grant, (kind, _) in zip(keepalive.grants, grant_states, strict=False):
            if kind != GRANTED and (grant.plugin, grant.number) in session.watched:
                calls.revoke(session, grant.number)
        return True
