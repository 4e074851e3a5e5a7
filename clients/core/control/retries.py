"""Retries requests to the control group, and decides when to stop.

A retry keeps its sequence number, so the cluster applies the request once. A request is resent
after a retryable failure, after a leader change, and after `RESEND_S` without a response.
"""

from __future__ import annotations

import random

from ....protocols.errors import NOT_REMEMBERED, definite
from ....protocols.plugin import Failure, Query
from ...errors import Indeterminate, Unavailable
from ..calls import Completions
from ..operations import ACQUIRING, RELEASING, creates_permits
from ..policy import CONTROL_BUSY, LONG_AGO, REDIRECT, RESEND_S, RetryTimer
from ..records import SENT, UNSENT, Call
from ..sending.outbox import Outbox
from ..sending.pauses import Pauses
from ..sending.refusals import is_premature, unanswered_copy
from ..sending.window import awaits_other_copy, held_too_long
from .calls import CONTROL_PLUGINS, ControlCalls, release_pending

SMALL_PLUGINS = ("session", *CONTROL_PLUGINS)
"""A copy of their calls costs no more than a probe would."""


class ControlRetries:
    """The rejected calls that await their retry, and its timer."""

    def __init__(
        self,
        calls: ControlCalls,
        outbox: Outbox,
        completions: Completions,
        source: random.Random,
        timeout_s: float,
        pauses: Pauses,
    ) -> None:
        self.timer = RetryTimer()
        self.resent_at = LONG_AGO
        """When `resend_all` or `resend_lost` last ran."""
        self._calls = calls
        self._outbox = outbox
        self._complete = completions.complete
        self._random = source
        self._timeout_s = timeout_s
        self._pauses = pauses
        self._scheduled: list[Call] = []

    def on_failure(self, call: Call, failure: Failure, now: float) -> None:
        """Schedule a retry. A non-blocking call fails once the cluster has been busy too long, and
        any call if the cluster has no memory for it."""
        if definite(failure.code):
            call.copies -= 1
        busy = failure.code in CONTROL_BUSY.codes
        late = not call.waits and now - call.submitted_at >= self._timeout_s
        lacks_memory = NOT_REMEMBERED in failure.detail
        if busy and call.copies <= 0 and (late or lacks_memory):
            is_release = type(call.operation) in RELEASING
            if is_release and not (lacks_memory and creates_permits(call.operation)):
                self._complete(call, release_pending(failure.text or failure.code.name))
            elif type(call.operation) in ACQUIRING:
                self._complete(call, failure)
                self._calls.cancel(call, now)  # a network duplicate may still be applied
            else:
                self._calls.finish(call, failure)
        if call.state == SENT and not awaits_other_copy(call, failure):
            self._scheduled.append(call)
            self.timer.start(CONTROL_BUSY if busy else REDIRECT, self._random, now)

    def on_refusal(self, call: Call, failure: Failure, now: float) -> None:
        """End a call with a failure that is not retried, unless another copy may have an effect."""
        call.copies -= 1
        if not is_premature(call, failure):
            self._calls.finish(call, failure)
        elif type(call.operation) in ACQUIRING and not call.idempotency_key:
            self._complete(call, failure)
            self._calls.cancel(call, now)  # which undoes the other copy
        elif now - call.submitted_at >= self._timeout_s:
            self._calls.finish(call, unanswered_copy(failure))

    def on_deadline(self, now: float) -> None:
        if self.timer.expire(now) and self._outbox.nodes.leader is not None:
            calls, self._scheduled = self._scheduled, []
            self._outbox.resend((call for call in calls if call.sent_at < now), now)

    def resend_all(self, now: float) -> None:
        self.resent_at = now
        self.clear()
        self._outbox.resend(self._calls.in_flight(), now)

    def resend_stalled(self, in_flight: list[Call], now: float) -> None:
        self._resend_late([call for call in in_flight if call.sent_at <= now - RESEND_S], now)

    def resend_lost(self, now: float) -> None:
        """Resend to a suspected leader that is still in office. It is slow, or lost frames."""
        self.resent_at = now
        self._resend_late(self._calls.in_flight(), now)

    def _resend_late(self, late: list[Call], now: float) -> None:
        links, leader = self._outbox.links, self._outbox.nodes.leader
        small = [call for call in late if call.plugin in SMALL_PLUGINS]
        others = [call for call in late if call.plugin not in SMALL_PLUGINS]
        chosen = links.within_budget(leader, small, now) + links.to_resend(leader, others, now)
        self._outbox.resend(chosen, now)

    def clear(self) -> None:
        self._scheduled.clear()
        self.timer.reset()

    def fail_timed_out(self, last_contact_at: float, now: float, *, suspected: bool) -> None:
        """Fail non-blocking calls after the timeout, or twice that if the leader answers others."""
        nodes = self._outbox.nodes
        limit = self._pauses.before(now, self._timeout_s)
        oldest = limit if last_contact_at <= limit else limit - self._timeout_s
        is_outage = suspected and last_contact_at <= limit
        for call in self._calls.pending():
            if call.completed or call.submitted_at > oldest:
                continue
            if call.waits and not (call.fails_in_outage and is_outage):
                continue
            if self._outbox.links.is_carrying(nodes.leader, call, limit, now):
                continue
            if last_contact_at <= limit:
                text = nodes.silence(now - max(call.submitted_at, last_contact_at), limit)
            else:
                text = nodes.ignored(call, f"leader ({nodes.leader})", now)
            if type(call.operation) in RELEASING:
                self._complete(call, release_pending(text))
            elif call.state == UNSENT and last_contact_at > limit and self._calls.session:
                self._complete(call, held_too_long(now - call.submitted_at))
                self._calls.cancel(call, now)
            elif type(call.operation) in ACQUIRING or call.state == UNSENT:
                self._complete(call, Unavailable(text))
                self._calls.cancel(call, now)
            elif isinstance(call.operation, Query) or call.copies <= 0:
                self._calls.finish(call, Unavailable(text))
            else:
                self._complete(call, Indeterminate(f"the request may have been applied: {text}"))
