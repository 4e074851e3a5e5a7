"""Retries requests to partitions, and decides when to stop.

Partitions have no sessions: they deduplicate a request until its `not_after_us`. A retry therefore
keeps both its sequence number and that expiry. An expired request is submitted again only if no
copy of it can have been applied.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import takewhile

from ....protocols.errors import NOT_REMEMBERED, STORE_FAULT, Code, definite
from ....protocols.plugin import Failure
from ...errors import Indeterminate, Unavailable
from ..policy import LONG_AGO, NEVER, PARTITION_BUSY, REDIRECT, RESEND_S, SUSPECT_S, RetryPolicy
from ..records import DONE, NOT_IN_FLIGHT, Call, Partition
from ..sending.outbox import Outbox
from ..sending.pauses import Pauses
from ..sending.refusals import is_premature, unanswered_copy
from ..sending.window import awaits_other_copy, held_too_long
from .calls import PartitionCalls
from .routing import PartitionMap
from .write_order import is_removal


class PartitionRetries:
    """Schedules each partition's retries on one timer."""

    def __init__(
        self,
        calls: PartitionCalls,
        routes: PartitionMap,
        outbox: Outbox,
        source: random.Random,
        timeout_s: float,
        pauses: Pauses,
    ) -> None:
        self.next_at = NEVER
        self._calls = calls
        self._routes = routes
        self._outbox = outbox
        self._random = source
        self._timeout_s = timeout_s
        self._pauses = pauses

    def on_failure(
        self, endpoint: str, group: Partition, call: Call, failure: Failure, now: float
    ) -> None:
        """Retry a rejected call or report its failure."""
        code = failure.code
        if definite(code) or code is Code.STALE_REQUEST:
            call.copies -= 1
        if STORE_FAULT in failure.detail:
            call.cause = failure.text
            self._calls.backlog.remove(call)  # other calls may not need the store
        if NOT_REMEMBERED in failure.detail and call.copies > 0:
            code = Code.BUSY  # only the response to the other copy gives the outcome
        if code is Code.STALE_REQUEST and failure.detail and call.copies > 0:
            group.log_time_at = LONG_AGO
            self._calls.finish(call, failure)  # indeterminate, and the detail says why
        elif code is Code.STALE_REQUEST:
            self._on_expired(group, call, now)
        elif code not in REDIRECT.codes:
            if not is_premature(call, failure):
                self._calls.finish(call, failure)
            elif now - call.submitted_at >= self._timeout_s:
                self._calls.end_unanswered(call, unanswered_copy(failure))
        elif code not in PARTITION_BUSY.codes:
            another = call.copies > (0 if definite(code) else 1)
            if not another or endpoint == group.leader:  # otherwise the new leader has a copy
                self._schedule(group, call, REDIRECT, now)
            self._routes.redirect(endpoint, group, failure, now)
        else:
            group.last_contact_at = now
            if STORE_FAULT in failure.detail and self._is_timed_out(call, now):
                failure = Failure(Code.NO_STORE, failure.text)
                if call.copies > 0 and not call.completed:
                    self._calls.fail(call, Unavailable(failure.text))
            if call.copies <= 0 and self._is_timed_out(call, now):
                self._calls.finish(call, failure)
            elif call.copies > 0 and 0 < call.not_after_us < group.log_time_us:
                self._on_expired(group, call, now)  # a busy leader may never report the expiry
            elif not awaits_other_copy(call, failure):
                self._schedule(group, call, PARTITION_BUSY, now)

    def _on_expired(self, group: Partition, call: Call, now: float) -> None:
        """Handle a call past its `not_after_us`. An earlier copy may have been applied."""
        group.log_time_at = LONG_AGO
        if call.copies > 0:
            text = "the request expired without a response; it may have been applied"
            self._calls.finish(call, Indeterminate(text))
        elif call.completed or self._is_timed_out(call, now) or now >= (call.expires_at or NEVER):
            text = "the request expired and was not applied; try again"
            self._calls.finish(call, Unavailable(text))
        else:
            self._calls.resubmit(group, call)

    def _is_timed_out(self, call: Call, now: float) -> bool:
        unwanted = call.completed and not is_removal(call)
        return not call.waits and (unwanted or now - call.submitted_at >= self._timeout_s)

    def _schedule(self, group: Partition, call: Call, policy: RetryPolicy, now: float) -> None:
        group.retry_timer.start(policy, self._random, now)
        # Even if it was running: `on_deadline` forgets the timer of an inactive partition.
        self.next_at = min(self.next_at, group.retry_timer.at)
        group.retries[call.sequence] = call
        call.sent_at = NOT_IN_FLIGHT

    def on_deadline(self, now: float) -> None:
        if now < self.next_at:
            return
        self.next_at = NEVER
        for group in self._calls.active.values():
            if not group.retries or group.leader is None:
                continue  # `resend_all` runs when a leader is found
            if group.retry_timer.expire(now):
                calls, group.retries = group.retries, {}
                self._outbox.resend_partition(group, calls.values(), now)
            else:
                self.next_at = min(self.next_at, group.retry_timer.at)

    def stop(self) -> None:
        self.next_at = NEVER

    def resend_all(self, group: Partition, now: float) -> None:
        """Resend every unanswered call to a new leader."""
        group.resent_at = now
        group.retries.clear()
        group.retry_timer.reset()
        self._outbox.resend_partition(group, group.sent_before(NOT_IN_FLIGHT), now)

    def resend_lost(self, group: Partition, now: float) -> None:
        """Resend to a suspected leader that turned out to be alive. It is slow, or lost frames."""
        if now - group.resent_at >= RESEND_S and self._resend_late(group, now - SUSPECT_S, now):
            group.resent_at = now

    def resend_stalled(self, group: Partition, now: float) -> None:
        oldest = (next(iter(calls.values())) for calls in (group.open, group.queries) if calls)
        if any(call.submitted_at <= now - SUSPECT_S for call in oldest):
            if group.leader is not None and group.sent_before(now - SUSPECT_S):
                self._outbox.links.watch(group.leader, now)
            self._resend_late(group, now - RESEND_S, now)

    def bypass_bulk(self, group: Partition, now: float) -> None:
        """Copy each late express call once, or its lease could end while it is in the link."""
        if self._outbox.links.is_behind_bulk(group.leader, now):
            since, group.bypassed_until = group.bypassed_until, now - SUSPECT_S
            late = group.sent_before(group.bypassed_until)
            self._outbox.copy_express(
                group, [call for call in late if call.is_express and call.sent_at > since]
            )

    def _resend_late(self, group: Partition, sent_by: float, now: float) -> bool:
        late = self._outbox.links.to_resend(group.leader, group.sent_before(sent_by), now)
        self._outbox.resend_partition(group, late, now)
        return bool(late)

    def fail_held(self, calls: Iterable[Call], group: Partition, now: float) -> None:
        """As `fail_timed_out`, for calls that wait for room in a window."""
        limit = self._pauses.before(now, self._timeout_s)
        if self._progress_at(group) <= limit:
            self.fail_timed_out(calls, group, now)
            return
        for call in list(takewhile(lambda one: one.submitted_at <= limit - self._timeout_s, calls)):
            if not (call.batched or call.waits) and call.state != DONE:
                self._calls.fail(call, held_too_long(now - call.submitted_at))

    def _progress_at(self, group: Partition) -> float:
        links, oldest = self._outbox.links, group.oldest()
        progress_at = self._calls.backlog.last_progress_at(group)
        if oldest is None or links.may_hold(group.leader, oldest.submitted_at):
            return max(progress_at, links.progress_at(group.leader))
        return progress_at

    def fail_timed_out(self, calls: Iterable[Call], group: Partition | None, now: float) -> None:
        """Fail non-blocking calls after the timeout, or twice that if the leader answers others.
        `calls` must be ordered oldest first."""
        limit = self._pauses.before(now, self._timeout_s)
        oldest = (
            limit if group is None or group.last_contact_at <= limit else limit - self._timeout_s
        )
        overdue: list[Call] = []
        for call in calls:
            if call.submitted_at > oldest:
                break
            if not call.waits and not call.completed and call.state != DONE:
                overdue.append(call)
        for call in overdue:
            if group and self._outbox.links.is_carrying(group.leader, call, limit, now):
                continue
            self._calls.fail(call, Unavailable(self._timeout_text(group, call, now, limit)))

    def _timeout_text(self, group: Partition | None, call: Call, now: float, limit: float) -> str:
        if call.cause:
            return call.cause
        nodes = self._outbox.nodes
        if group is None:
            return nodes.silence(now - call.submitted_at, limit, "node sent the partition map")
        responsive = group.leader and nodes.responded_at.get(group.leader, limit) > limit
        if group.last_contact_at <= limit and not responsive:
            waited = now - max(call.submitted_at, group.last_contact_at)
            return nodes.silence(waited, limit, f"leader of partition {group.number}")
        return nodes.ignored(call, f"leader of partition {group.number} ({group.leader})", now)
