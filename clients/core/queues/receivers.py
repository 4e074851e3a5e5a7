"""Waiting receivers: hands prefetched messages to callers of `get` and to consumers.

A message is handed over once, and only while its lease and ttl last. Its attempt is reported as
begun unless the leader already counted it. A message that cannot be handed over is released without
counting an attempt, so it does not sit here while another consumer is idle.
"""

from __future__ import annotations

import contextlib
from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import BEGIN, GetStats, QueueStatsList
from ...errors import Busy, CoterieError
from ..records import Call
from .automatic import AutomaticSettlements, is_transient
from .leases import LeaseExtender
from .prefetch import WAIT_MAX_S, resize_prefetch
from .records import Lease, QueueState, Receiver, Stream
from .registry import QueueRegistry
from .streams import Streams

PROBE_S = 0.25
REPROBE_S = 0.03
"""A non-blocking receiver first probes whether the queue has messages. If it then loses the race
for one, it probes again, for `PROBE_S` after the first response."""

DELIVERY_PROBES, PROBE_MAX_S = 4, 1.0
"""On a slow link, that time grows by this many times the duration of the first probe."""

RECEIVERS_MAX = 65_536
EMPTY = Failure(Code.WOULD_BLOCK, "the queue has no message ready")


class Receivers:
    """The callers that are waiting for messages, on all streams."""

    def __init__(
        self,
        registry: QueueRegistry,
        streams: Streams,
        automatic: AutomaticSettlements,
        leases: LeaseExtender,
    ) -> None:
        self._streams = streams
        self._leases = leases
        self._registry = registry
        self._automatic = automatic
        self._probed: list[tuple[Receiver, Call]] = []
        self._to_probe: list[Receiver] = []
        self._count = 0
        self._closed: CoterieError | None = None

    def submit(self, receiver: Receiver, now: float) -> None:
        """Add a receiver to its stream. Raises `Busy`."""
        if self._count >= RECEIVERS_MAX:
            raise Busy(
                f"{RECEIVERS_MAX} receivers are waiting in this client; let some of them finish"
            )
        stream = receiver.stream
        receiver.submitted_at = now
        self._count += 1
        if not stream.open:
            self._finish(receiver, EMPTY)
            return
        if not stream.taken_since:
            stream.taken_since = now
        if receiver.deadline is not None:
            self._registry.deadlines.set(receiver, receiver.deadline)
        if receiver.nonblocking and not stream.buffer:
            self._probe(receiver)
        else:
            self._enqueue(receiver)
            if receiver.nonblocking:  # earlier receivers may empty the buffer
                self._registry.deadlines.set(receiver, now + REPROBE_S)

    def cancel(self, receiver: Receiver) -> None:
        """Remove a receiver and release any messages that it had just been given."""
        if not receiver.completed:
            self._resolve(receiver, EMPTY)
        elif isinstance(receiver.result, list):
            for lease in receiver.result:
                self._automatic.release(lease.receipt)
            receiver.result = []

    def expire(self, receiver: Receiver, now: float) -> None:
        """Time out a receiver. If its wait was too short for a delivery, first probe for one."""
        end = receiver.probe_until or self._delivery_due(receiver)
        if now < end:
            self._probe(receiver)
            self._registry.deadlines.set(receiver, end)
        else:
            self._resolve(receiver, EMPTY)

    def _delivery_due(self, receiver: Receiver) -> float:
        """When a ready message should have arrived. No credit is sent before the declaration."""
        queue = receiver.stream.queue
        # A commit takes up to two round trips.
        response_s = queue.response_s or 2 * self._registry.core.nodes.response_s
        asked_at = max(receiver.submitted_at, queue.declared_at)
        return asked_at + max(PROBE_S, 2 * min(response_s, PROBE_MAX_S))

    def end(self, stream: Stream) -> None:
        """Close a stream. Its prefetched messages are released at the end of the turn."""
        if stream.open:
            stream.open = False
            stream.prefetch = 0
            for receiver in list(stream.receivers):
                self._resolve(receiver, EMPTY)
            self._streams.mark_changed(stream)

    def flush(self, now: float) -> None:
        """Send probes, and handle the results of probes and queue declarations."""
        for queue in self._automatic.take_stale():
            self.discard_prefetched(queue)
        probed, self._probed = self._probed, []
        for receiver, probe in probed:
            self._on_probe(receiver, probe, now)
        probing, self._to_probe = self._to_probe, []
        for receiver in probing:
            self._send_probe(receiver, now)
        for queue in self._registry.take_declared():
            for stream in queue.streams.values():
                self._streams.mark_changed(stream)
                for receiver in list(stream.receivers) if queue.declare_error is not None else ():
                    self._resolve(receiver, queue.declare_error)

    def dispatch(self, stream: Stream, now: float) -> None:
        buffer, receivers = stream.buffer, stream.receivers
        stream.peak_wanted = max(stream.peak_wanted, stream.wanted)
        if buffer and stream.may_be_recalled(now):
            self.release_buffer(stream)
        while buffer and receivers:
            receiver = receivers[0]
            given: list[Lease] = []
            while len(given) < receiver.max_messages:
                try:
                    lease = buffer.popleft()
                except IndexError:
                    break
                if lease.is_valid(now) and _can_begin(stream, lease, now):
                    given.append(lease)
                    self._begin(stream, lease, now)
                else:
                    self._automatic.release(lease.receipt)
            if given:
                self._resolve(receiver, given)
                stream.taken += len(given)
                stream.taken_at = now
                stream.held_since = now
        # Released now, the surplus would be overtaken by a delivery that is still in transit.
        in_transit = stream.allowance or stream.lingers
        if buffer and not (stream.open and (stream.prefetch or in_transit)):
            self.release_buffer(stream)
        resize_prefetch(stream, now)

    def on_started(self, stream: Stream, lease: Lease, now: float) -> None:
        """Catch up with a thread that has taken a message from the buffer itself."""
        self._begin(stream, lease, now)
        stream.taken += 1
        stream.taken_at = now
        stream.held_since = now
        stream.peak_wanted = max(stream.peak_wanted, 1)
        self._streams.mark_changed(stream)

    def discard_prefetched(self, queue: QueueState) -> None:
        """Hand over nothing more that was prefetched: the queue may have been deleted."""
        for stream in queue.streams.values():
            if stream.buffer or stream.prefetch:
                self.release_buffer(stream)
                stream.prefetch = stream.taken = 0
                self._streams.mark_changed(stream)

    def release_buffer(self, stream: Stream) -> None:
        with contextlib.suppress(IndexError):  # a thread took the last one
            while stream.buffer:
                self._automatic.release(stream.buffer.pop().receipt)

    def on_caught_up(self, stream: Stream, sent_at: float) -> None:
        """End the receivers that found the queue empty before `sent_at`: nothing is in transit."""
        if stream.leaving:
            stream.leaving = False
            for receiver in list(stream.receivers):
                if receiver.empty_at is not None:
                    stream.leaving = True
                    if receiver.empty_at <= sent_at:
                        self._resolve(receiver, EMPTY)

    def close(self, error: CoterieError) -> list[Stream]:
        """Fail all receivers and release prefetched messages. Return the streams that may have
        deliveries in transit."""
        self._closed = error
        leased: list[Stream] = []
        for stream in self._streams:
            for receiver in list(stream.receivers):
                self._resolve(receiver, error)
            self.release_buffer(stream)
            stream.open = False
            stream.prefetch = 0
            if stream.allowance or stream.lingers or stream.missing_token or stream.resend:
                leased.append(stream)
        for receiver in (*self._to_probe, *(receiver for receiver, _ in self._probed)):
            self._finish(receiver, error)
        return leased

    def _begin(self, stream: Stream, lease: Lease, now: float) -> None:
        if not lease.delivery.begun:
            self._automatic.add(lease.receipt, BEGIN)
        self._leases.on_handover(lease, stream.auto_extend, now)

    def _enqueue(self, receiver: Receiver) -> None:
        stream = receiver.stream
        stream.receivers.append(receiver)
        stream.wanted += receiver.max_messages
        self._streams.mark_changed(stream)

    def _dequeue(self, receiver: Receiver) -> None:
        stream = receiver.stream
        if stream.receivers and stream.receivers[0] is receiver:
            stream.receivers.popleft()
        else:
            try:
                stream.receivers.remove(receiver)
            except ValueError:
                return
        stream.wanted -= receiver.max_messages
        self._streams.mark_changed(stream)

    def _finish(self, receiver: Receiver, result: object) -> None:
        if not receiver.completed:
            self._count -= 1
            self._registry.finish(receiver, result)

    def _probe(self, receiver: Receiver) -> None:
        if not receiver.probing:
            receiver.probing = True
            self._to_probe.append(receiver)

    def _send_probe(self, receiver: Receiver, now: float) -> None:
        def on_response(call: Call) -> None:
            self._probed.append((receiver, call))
            if self._closed is not None:  # `flush` no longer runs
                self._finish(receiver, self._closed)

        query = GetStats(receiver.stream.queue.name, exact=True)
        self._registry.send(receiver.stream.queue, query, on_response, now)

    def _on_probe(self, receiver: Receiver, probe: Call, now: float) -> None:
        """Act on a probe. Even if the queue is empty, a delivery may already be in transit."""
        receiver.probing = False
        if not receiver.probe_until:
            took_s = min(now - probe.submitted_at, PROBE_MAX_S)
            # A probe writes nothing, so its duration does not show a slow disk.
            commit_s = min(receiver.stream.queue.response_s, PROBE_MAX_S)
            due_at = max(now + DELIVERY_PROBES * took_s, receiver.submitted_at + commit_s)
            receiver.probe_until = due_at + PROBE_S
        if receiver.completed:
            return
        waits = receiver in receiver.stream.receivers
        result: Any = probe.result
        if is_transient(result) and not receiver.nonblocking:  # its own time has run out
            self._resolve(receiver, EMPTY)
        elif type(result) is not QueueStatsList:
            self._resolve(receiver, result)
        elif any(queue.ready and not queue.paused for queue in result.queues):
            if not waits:
                self._enqueue(receiver)
            self._registry.deadlines.set(receiver, now + REPROBE_S)
        elif waits:
            receiver.empty_at = now
            receiver.stream.leaving = True
            self._streams.wake(receiver.stream)
            self._registry.keepalive_soon(receiver.stream.queue)
        else:
            self._finish(receiver, EMPTY)

    def _resolve(self, receiver: Receiver, result: object) -> None:
        self._dequeue(receiver)
        self._finish(receiver, result)


def _can_begin(stream: Stream, lease: Lease, now: float) -> bool:
    """Whether the report of its start would commit before a prefetched lease expires."""
    # A buffer that never runs empty hides the waits, but not the response times.
    commit_s = max(stream.peak_wait_s, min(stream.queue.response_s, WAIT_MAX_S))
    return lease.delivery.begun or lease.expires_at > now + commit_s
