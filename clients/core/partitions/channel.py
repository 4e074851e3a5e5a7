"""Sends calls to partition leaders, dispatches their responses and runs the periodic check."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ....bus.codec import ResponseFrame
from ....protocols.plugin import Failure, Message
from ..calls import AbandonedCalls, Completions
from ..locating.discovery import PARTITION_COUNT, Discovery
from ..locating.needs import Need, due_at
from ..policy import KEEPALIVE_S, LOG_TIME_AGE_S, NEVER
from ..records import DONE, Partition
from ..sending.outbox import Outbox
from .calls import PartitionCalls
from .plugins import PluginHost
from .retries import PartitionRetries
from .routing import PartitionMap, is_unresponsive
from .write_order import take_waiting

REFRESH_S = 10.0
"""How often the log time of a partition in use is refreshed."""


class PartitionChannel:
    """Drives the calls, retries and client plugins of all partitions."""

    def __init__(
        self,
        calls: PartitionCalls,
        routes: PartitionMap,
        retries: PartitionRetries,
        plugins: PluginHost,
        outbox: Outbox,
        discovery: Discovery,
        completions: Completions,
        abandoned: AbandonedCalls,
    ) -> None:
        self._calls = calls
        self._routes = routes
        self._retries = retries
        self._plugins = plugins
        self._outbox = outbox
        self._discovery = discovery
        self._completions = completions
        self._abandoned = abandoned
        self._tick_at = NEVER

    def flush(self, not_after_us: int, now: float) -> None:
        """Send the unsent calls, valid for `not_after_us` of log time."""
        calls, plugins = self._calls, self._plugins
        if not (plugins.by_name or calls.unrouted or calls.active):
            return
        for plugin in plugins.running:
            plugin.flush(now)
        if calls.unrouted:
            if self._routes.count:
                calls.route(now)
            else:
                self._discovery.search(PARTITION_COUNT, now)
        if calls.backlog.holding or calls.backlog.reservations.open:
            calls.backlog.release(calls.active, now)
            for group, _ in calls.backlog.holding.values():
                if group.leader is None:  # Only its leader can give it room.
                    self._discovery.search(group.number, now)
        for group in calls.active.values():
            if not group.unsent:
                continue
            if group.leader is None or now - group.log_time_at > LOG_TIME_AGE_S:
                self._discovery.search(group.number, now)
            else:
                waiting = take_waiting(group, self._outbox.reserved) if group.given_up else ()
                self._outbox.send_partition(group, group.log_time_us + not_after_us, now)
                for call in waiting:
                    calls.backlog.remove(call)  # other calls need its room in the window
                    group.unsent.append(call)
        plugins.send_requested(now)
        if calls.active or calls.unrouted or plugins.needs_keepalives():
            if self._tick_at == NEVER:
                self._tick_at = now + KEEPALIVE_S
        elif not self._discovery.missing:  # only a tick ends a search
            self._tick_at = NEVER

    def on_response(self, endpoint: str, response: ResponseFrame[Message], now: float) -> None:
        group = self._routes.groups.get(response.group)
        if group is None:
            return
        results = response.results
        if results and type(results[0]) is not Failure:
            group.last_contact_at = now
            group.retry_timer.attempts = 0
        operations, ready = group.open, self._completions.ready
        backlog = self._calls.backlog
        if backlog.holding and results:
            first = response.sequences[0]
            sent = operations.get(first) or group.queries.get(first) or backlog.given_up.get(first)
            if sent is not None:
                backlog.on_response(endpoint, sent, results, now)
        for sequence, result in zip(response.sequences, results, strict=True):
            table = operations if sequence in operations else group.queries
            call = table.get(sequence)
            if call is None:
                backlog.given_up.pop(sequence, None)
                self._plugins.on_response(endpoint, group, sequence, result, now)
            elif type(result) is Failure:
                self._retries.on_failure(endpoint, group, call, result, now)
            else:  # `calls.finish`, inlined on the hot path
                del table[sequence]
                if call.is_reserved:
                    backlog.on_completed(endpoint, call, now)
                backlog.remove(call)
                call.state = DONE
                if not call.completed:
                    call.completed = True
                    call.result = result
                    if call.done is None:
                        ready.append(call)
                    else:
                        call.done(call)

    def on_leaders(
        self, endpoint: str, led: Sequence[tuple[int, int, int]], count: int, now: float
    ) -> None:
        """Handle a node's report of the partitions that it leads."""
        for group, changed in self._routes.update(endpoint, led, count, now):
            if changed:
                self._retries.resend_all(group, now)
                self._plugins.on_leader(group, now)
            else:
                self._retries.resend_lost(group, now)

    def on_reconnected(self, endpoint: str, now: float) -> None:
        for group in self._calls.active.values():
            if group.leader == endpoint:
                self._retries.resend_all(group, now)

    def needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        yield None, due_at(self._calls.unrouted[:1], timeout_s, now)
        for group in self._calls.active.values():
            oldest = filter(None, (group.oldest(), *group.unsent[:1]))
            yield group.leader, due_at(oldest, timeout_s, now)

    def deadline(self) -> float:
        if self._tick_at == NEVER and not self._plugins.by_name:
            return NEVER
        earliest = min(self._tick_at, self._retries.next_at)
        for plugin in self._plugins.running:
            deadline = plugin.deadline()
            if deadline is not None and deadline < earliest:
                earliest = deadline
        return earliest

    def on_deadline(self, now: float) -> None:
        if self._tick_at == NEVER and not self._plugins.by_name:
            return
        self._retries.on_deadline(now)
        if now >= self._tick_at:
            self._tick(now)
        for plugin in self._plugins.running:
            deadline = plugin.deadline()
            if deadline is not None and now >= deadline:
                plugin.on_deadline(now)

    def _tick(self, now: float) -> None:
        """Check each active partition, send keepalives and stop searches that nothing needs."""
        calls = self._calls
        self._tick_at = NEVER
        self._retries.fail_timed_out(calls.unrouted, None, now)
        self._abandoned.sweep()
        needed = [PARTITION_COUNT] if calls.unrouted else []
        for group in list(calls.active.values()):
            if group.pending():
                needed.append(group.number)
                self._check(group, now)
            else:
                calls.deactivate(group)
        needed += self._plugins.send_periodic(now)
        self._discovery.retain(needed)

    def _check(self, group: Partition, now: float) -> None:
        for calls in (group.unsent, group.open.values(), group.queries.values()):
            self._retries.fail_timed_out(calls, group, now)
        for lane in group.lanes.values():
            self._retries.fail_held(lane.held, group, now)
        self._retries.bypass_bulk(group, now)
        if group.leader is None or is_unresponsive(group, group.oldest(), now):
            self._discovery.search(group.number, now)
            return
        if group.oldest() is None and self._calls.backlog.is_overdue(group.leader, now):
            self._discovery.search(group.number, now)  # No call in flight would show its silence.
        elif now - group.log_time_at > REFRESH_S:
            self._discovery.start(now)
        self._retries.resend_stalled(group, now)

    def abort(self) -> None:
        """Stop waiting for the plugins' final requests."""
        self._calls.discard()
        self._discovery.retain(())
        self._retries.stop()
        self._tick_at = NEVER
