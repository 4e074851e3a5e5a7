"""Dispatches the control group's responses and notifications, and follows its leader."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias

from ....bus.codec import ResponseFrame
from ....protocols.coordination.messages import FailureNotification, Waiting, WakeNotification
from ....protocols.errors import Code
from ....protocols.lock.messages import (
    AbortNotification,
    GrantAllNotification,
    GrantNotification,
    Queued,
    RevokeNotification,
)
from ....protocols.plugin import Cancelled, Failure, Message
from ....protocols.session.messages import (
    KeepAliveResponse,
    LeaderNotification,
    Located,
    RoomReserved,
    SessionOpened,
)
from ..calls import AbandonedCalls, Completions
from ..locating.discovery import Discovery
from ..locating.leader_watch import LeaderWatch
from ..locating.needs import Need, due_at
from ..operations import WaitOutcome
from ..policy import KEEPALIVE_S, LONG_AGO, NEVER, RETRYABLE, SESSION_KEEPALIVE, SUSPECT_S
from ..records import CANCELLING, DONE, SENT, WAITING, Call, Keepalive, Session
from ..sending.nodes import Nodes
from .calls import ControlCalls
from .retries import ControlRetries
from .sessions import SessionManager

OnLeaders: TypeAlias = Callable[[str, Sequence[tuple[int, int, int]], int, float], None]
"""Called with a node's endpoint, the partitions it leads, the partition count and the time."""

ABANDONED_MAX = 1_024

SILENT_S = 1.0
"""A client that searches for the leader hears from a live node several times within this time."""


class ControlChannel:
    """Owns the keepalive timer and judges whether the leader is responsive.

    The timer runs every `KEEPALIVE_S`, except in a *quiet* session: one that only holds or waits,
    and to which the nodes push every change. Then it runs when a keepalive is due.
    """

    def __init__(
        self,
        calls: ControlCalls,
        sessions: SessionManager,
        retries: ControlRetries,
        nodes: Nodes,
        discovery: Discovery,
        watch: LeaderWatch,
        completions: Completions,
        abandoned: AbandonedCalls,
        source: random.Random,
        on_leaders: OnLeaders,
        on_versions: Callable[[str, float], None],
    ) -> None:
        self._calls = calls
        self._sessions = sessions
        self._retries = retries
        self._nodes = nodes
        self._discovery = discovery
        self._watch = watch
        watch.poll_handlers.append(self._poll)
        self._completions = completions
        self._abandoned = abandoned
        self._random = source
        self._on_leaders = on_leaders
        self._on_versions = on_versions
        self._tick_at = NEVER
        self._last_contact_at = LONG_AGO
        self._suspected = False
        self._changed = False
        """A request or notification since the last poll may have ended a wait or grant as a side
        effect, which is not pushed."""

    def wake(self, now: float) -> None:
        """End a quiet period."""
        self._changed = True
        if now + KEEPALIVE_S < self._tick_at < NEVER:
            self._tick_at = now + KEEPALIVE_S

    def flush(self, now: float) -> None:
        calls = self._calls
        if calls.sessionless:
            self.wake(now)
        if calls.has_unsent():
            self.wake(now)
            if self._abandoned.count > ABANDONED_MAX:
                self._abandoned.sweep()
            if self._nodes.leader is None:
                self._discovery.start(now)
            elif not calls.send(now):
                self._sessions.open(now)
        if self._tick_at == NEVER and calls.needs_leader():
            self._tick_at = now + KEEPALIVE_S

    def outage(self, now: float) -> str | None:
        """The error text if the leader did not respond to a wait that timed out. Thread-safe."""
        if disk_full := self._nodes.disk_full(now):
            return disk_full
        is_silent = self._suspected or self._last_contact_at < self._calls.unanswered_at
        if self._nodes.leader is not None and not is_silent:
            return None
        responded_at = max(list(self._nodes.responded_at.values()), default=LONG_AGO)
        who = "node" if responded_at < now - SILENT_S else "leader"
        text = f"no {who} responds"
        if unreachable := self._nodes.unreachable(now - SILENT_S):
            text += f"; could not reach {', '.join(unreachable)}"
        return "; ".join((text, *self._nodes.wrong_ports.copy().values(), "try 'coterie status'"))

    def needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        leader = self._nodes.leader
        responded_at = self._nodes.responded_at.get(leader or "", LONG_AGO)
        if self._suspected and responded_at < now - SILENT_S:
            leader = None  # Its successor's announcement may be stuck behind it.
        unanswered = (call for call in self._calls.pending() if call.state != WAITING)
        yield leader, due_at(unanswered, timeout_s, now)
        if self._calls.session is not None and self._sessions.repeat_at() != NEVER:
            yield leader, self._calls.session.lost_at

    # Responses and notifications

    def on_response(self, endpoint: str, response: ResponseFrame[Message], now: float) -> None:
        calls, results = self._calls, response.results
        if results and type(results[0]) not in (Failure, Located, RoomReserved):
            self._last_contact_at = now
            self._suspected = False
        table = calls.session.open if calls.session is not None else {}
        ready = self._completions.ready
        for sequence, result in zip(response.sequences, results, strict=True):
            call = table.get(sequence)
            kind = type(result)
            if call is None:
                self._on_sessionless(endpoint, sequence, result, now)
            elif kind is Failure:
                self._on_failure(endpoint, call, result, now)  # type: ignore[arg-type]
            elif call.state != SENT:
                continue  # a duplicate, or the response to its `Cancel` will decide
            elif kind is Queued or kind is Waiting:
                calls.begin_wait(call, result.wait, now)  # type: ignore[attr-defined]
            elif call.target is not None:
                failure = result.failure if kind is Cancelled else None  # type: ignore[attr-defined]
                calls.confirm_undo(call, call.target, failure)
            else:  # `calls.finish`, inlined on the hot path
                del table[sequence]
                call.state = DONE
                if not call.completed:
                    call.completed = True
                    call.result = result
                    if call.done is None:
                        ready.append(call)
                    else:
                        call.done(call)

    def _on_sessionless(self, endpoint: str, sequence: int, result: Message, now: float) -> None:
        if isinstance(result, Located):
            self._nodes.supported[endpoint] = (sequence, dict(result.supported))
            self._nodes.unreserved_bytes[endpoint] = result.unreserved_bytes
            if result.leader == result.node:  # It may respond to a link's probe.
                self._nodes.foreign.clear()
            if (sent_at := self._discovery.on_response(endpoint, sequence)) is not None:
                self._nodes.observe_response(sent_at, now)
                self._on_located(endpoint, result, now)
                self._discovery.probe_new_members()
            elif self._watch.on_accepted(endpoint, sequence, now):
                self._on_located(endpoint, result, now)
            self._on_versions(endpoint, now)
            self._watch.extend(now)
        elif (keepalive := self._sessions.pop_keepalive(sequence)) is not None:
            self._on_keepalive(endpoint, sequence, keepalive, result, now)
        elif (call := self._calls.sessionless.get(sequence)) is None:
            return
        elif isinstance(result, Failure):
            self._on_failure(endpoint, call, result, now)
        else:
            self._calls.finish(call, result)
            if call is self._sessions.opening and isinstance(result, SessionOpened):
                self._sessions.on_opened(call, result, now)

    def _on_failure(self, endpoint: str, call: Call, failure: Failure, now: float) -> None:
        code = failure.code
        if code in RETRYABLE:
            if code is not Code.BUSY:  # a leader with a full disk also steps down
                self._redirect(endpoint, failure, now)
            self._retries.on_failure(call, failure, now)
        elif code is Code.SESSION_EXPIRED and call.session is not None:
            self._sessions.lose(call.session, now)
        elif call.state in (CANCELLING, WAITING):
            return
        elif call is self._sessions.opening:
            self._sessions.on_open_failed(call, failure)
        elif call.target is not None:
            self._calls.confirm_undo(call, call.target, failure if code is Code.DEADLOCK else None)
        else:
            self._retries.on_refusal(call, failure, now)

    def _on_keepalive(
        self, endpoint: str, sequence: int, sent: Keepalive, result: Message, now: float
    ) -> None:
        if isinstance(result, KeepAliveResponse):
            nodes = self._nodes
            nodes.learn(result.members)
            if result.term >= nodes.term:
                nodes.retain(result.members)
            nodes.observe_log_time(result.log_time_us, now)
            if (
                self._sessions.on_keepalive(sequence, sent, result, now)
                and result.term > nodes.term
            ):
                nodes.leader, nodes.term = endpoint, result.term
                self._discovery.stop()
                self._resynchronize(now)
            self._on_leaders(endpoint, result.led, result.partitions, now)
            if (until := self._quiet_until(now)) is not None and until > now:
                self._tick_at = until
        elif not isinstance(result, Failure):
            return
        elif result.code in (Code.SESSION_EXPIRED, Code.PERMISSION_DENIED):
            self._sessions.lose(sent.session, now)
        elif result.code in SESSION_KEEPALIVE.codes:
            self._redirect(endpoint, result, now)
            self._sessions.repeat_soon()
            if self._tick_at != NEVER:  # do not delay the renewal by a whole interval
                self._tick_at = min(self._tick_at, now + SESSION_KEEPALIVE.delay(self._random))

    def on_notification(self, message: Message, now: float) -> None:
        session = self._calls.session
        if session is None:
            return
        self.wake(now)
        if type(message) is GrantNotification or type(message) is WakeNotification:
            self._end_wait(session, message.wait, message.token, now)
        elif type(message) is GrantAllNotification:
            self._end_wait(session, message.wait, message.tokens, now)
        elif type(message) is FailureNotification:
            self._end_wait(session, message.wait, message.failure, now)
        elif type(message) is AbortNotification:
            # Match by wait, not by owner: the victim may have restarted under the same id.
            for wait in message.waits:
                self._end_wait(session, wait, message.failure, now)
        elif type(message) is RevokeNotification:
            self._calls.revoke(session, message.grant)

    def _end_wait(self, session: Session, wait: int, outcome: WaitOutcome, now: float) -> None:
        call = session.waits.get(wait)
        if call is None:
            session.store_early(wait, outcome)
        else:
            self._calls.end_wait(call, outcome, now)

    # Leader changes

    def on_leader_notification(self, endpoint: str, pushed: LeaderNotification, now: float) -> None:
        self._on_located(endpoint, pushed.located, now)
        self._watch.extend(now, retry=True)  # the new leader may be one of those
        if pushed.poll:
            self._watch.poll(now)

    def on_disconnected(self, endpoint: str) -> None:
        if endpoint in self._nodes.endpoints:
            self._nodes.disconnected[endpoint] = None
        if self._tick_at != NEVER:
            due_at = LONG_AGO if self._is_cut_off() else self._sessions.repeat_at()
            self._tick_at = min(self._tick_at, due_at)

    def on_reconnected(self, endpoint: str, now: float) -> None:
        if endpoint == self._nodes.leader:
            self._resynchronize(now)

    def _is_cut_off(self) -> bool:
        """The leader is not just slow, and no other has announced itself. The search for it also
        makes the driver try a relay."""
        return self._suspected and self._nodes.leader in self._nodes.disconnected

    def _on_located(self, endpoint: str, located: Located, now: float) -> None:
        self._follow_leader(endpoint, located, now)
        self._on_leaders(endpoint, located.led, located.partitions, now)

    def _follow_leader(self, endpoint: str, located: Located, now: float) -> None:
        nodes = self._nodes
        previous = (nodes.leader, nodes.term)
        if not nodes.on_located(endpoint, located, now):
            return
        if (nodes.leader, nodes.term) != previous:
            self._suspected = False
            self._discovery.stop()
            self._resynchronize(now)
        elif not self._suspected or self._quiet_until(now) is not None:
            self._discovery.stop()
        elif now - self._retries.resent_at >= KEEPALIVE_S:
            self.wake(now)
            self._sessions.send_keepalive(now)
            self._retries.resend_lost(now)

    def _redirect(self, endpoint: str, failure: Failure, now: float) -> None:
        notification = failure.detail[0] if failure.detail else None
        if endpoint == self._nodes.leader and not self._nodes.redirect(notification):
            self._discovery.start(now)

    def _resynchronize(self, now: float) -> None:
        """A session that only holds grants, and has missed no response, has nothing to ask."""
        self.wake(now)
        if self._quiet_until(now) is None or self._sessions.repeat_at() != NEVER:
            self._sessions.send_keepalive(now)
        self._retries.resend_all(now)

    def _poll(self, now: float) -> None:
        """A renewal goes through the log, and so sees an expiry that was only just proposed."""
        self.wake(now)
        self._sessions.send_keepalive(now, renew=True)

    # Timers

    def deadline(self) -> float:
        session = self._calls.session
        lost_at = NEVER if session is None else session.lost_at
        return min(self._tick_at, self._retries.timer.at, lost_at)

    def on_deadline(self, now: float) -> None:
        self._retries.on_deadline(now)
        if now >= self._tick_at:
            self._tick(now)

    def _tick(self, now: float) -> None:
        """Time out calls, check on the leader, send a keepalive and resend stalled calls."""
        self._retries.fail_timed_out(self._last_contact_at, now, suspected=self._suspected)
        self._abandoned.sweep()
        if not self._calls.needs_leader():
            self._tick_at = NEVER
            self._discovery.stop()
            return
        if self._calls.session is not None:
            self._watch.renew(now)
        quiet_until = self._quiet_until(now)
        if quiet_until is not None and now < quiet_until:
            self._tick_at = quiet_until
            return
        self._tick_at = now + KEEPALIVE_S
        in_flight, limit = self._calls.in_flight(), now - SUSPECT_S
        stalled = self._last_contact_at <= limit and any(
            self._response_due_at(call) <= limit for call in in_flight
        )
        if (
            self._nodes.leader is None
            or stalled
            or self._sessions.keepalive_at > self._last_contact_at
        ):
            self._suspected = True
            if quiet_until is None or self._is_cut_off():
                self._discovery.start(now)
            else:  # in case the new leader's notification was lost
                self._discovery.probe(now)
        self._calls.park_old_waits()
        if self._nodes.leader is not None:
            self._tick_at += self._sessions.send_keepalive(now, quiet=quiet_until is not None)
            self._changed = bool(in_flight)
            self._retries.resend_stalled(in_flight, now)

    def _response_due_at(self, call: Call) -> float:
        """From when the leader owes a response. It may hold a long poll while it is connected."""
        if self._nodes.leader in self._nodes.disconnected:
            return call.sent_at
        return call.sent_at + call.linger_s

    def _quiet_until(self, now: float) -> float | None:
        """When the next keepalive is due, or None unless the session is quiet."""
        session = self._calls.session
        if session is None or not self._watch.is_active(now) or self._nodes.leader is None:
            return None
        if self._is_cut_off() or (self._changed and (session.waits or session.watched)):
            return None
        return self._sessions.quiet_until(session) if self._calls.only_waits() else None

    def abort(self) -> None:
        """Stop waiting for the cluster to confirm the end of the session."""
        self._tick_at = NEVER
        self._retries.clear()
        self._calls.discard()
