"""Waiting receivers: hands prefetched messages to callers of `get` and to consumers.

A message is handed over once, and only while its lease and ttl last. Its attempt is reported as
begun unless the leader already counted it. A message that cannot be handed over is released without
counting an attempt, so it does not sit here while another consumer is idle.

A receiver whose wait is too short for a delivery *probes*. It reads the queue's statistics and
sends keepalives, until it has a message or the leader shows that none is on its way. So a slow disk
does not make a queue look empty. A non-blocking receiver also waits through an election.
"""

from __future__ import annotations

import contextlib
from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import BEGIN, GetStats, QueueStatsList
from ...errors import Busy, CoterieError, Unavailable
from ..policy import KEEPALIVE_S, LONG_AGO, NEVER
from ..records import Call
from .automatic import AutomaticSettlements, is_transient
from .leases import LeaseExtender
from .prefetch import WAIT_MAX_S, resize_prefetch
from .records import Lease, QueueState, Receiver, Stream
from .registry import QueueRegistry
from .streams import Streams

REPROBE_S = 0.03

PROBE_S = 0.25
"""How long a receiver probes if the leader is silent, or leases none of its ready messages."""

DELIVERY_PROBES = 4
"""On a slow link, that time grows by this many round trips, each of at most `PROBE_MAX_S`."""

PROBE_MAX_S = 1.0

IN_TRANSIT_KNOWN_S = KEEPALIVE_S + 0.05
"""After this long, a periodic keepalive has told a receiver of any delivery that is on its way."""

TIMED_MAX_S = 5.0
"""Probing extends no timeout beyond this."""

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
        """Time out a receiver, unless it has to probe first."""
        if receiver.nonblocking:
            if now < receiver.probed_at + self._registry.core.timeout:
                self._probe(receiver)
            elif receiver.give_up_at == NEVER:
                self._resolve(receiver, _undelivered(receiver))
            else:
                self._resolve(receiver, EMPTY)
            return
        if not receiver.probe_until:
            receiver.probe_until = self._delivery_due(receiver, now)
        end = min(receiver.probe_until, receiver.submitted_at + TIMED_MAX_S)
        if now < end:
            self._probe(receiver)
            self._registry.deadlines.set(receiver, end)
        else:
            self._resolve(receiver, EMPTY)

    def _delivery_due(self, receiver: Receiver, now: float) -> float:
        """When a ready message should have arrived. No credit is sent before the declaration."""
        stream = receiver.stream
        queue = stream.queue
        # A commit takes up to two round trips.
        response_s = queue.response_s or 2 * self._registry.core.nodes.response_s
        delivery_s = 2 * min(response_s, PROBE_MAX_S)
        due_at = max(receiver.submitted_at, queue.declared_at) + max(IN_TRANSIT_KNOWN_S, delivery_s)
        if queue.declaring or stream.is_promised or stream.missing_token > stream.known_token:
            return max(due_at, now + _probe_s(self._registry.core.nodes.response_s))
        return due_at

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

    def on_keepalive(self, stream: Stream, sent_at: float, now: float, *, in_transit: bool) -> None:
        """End the probing receivers for which, by this response, no delivery is on its way."""
        if not stream.leaving:
            return
        probing = [receiver for receiver in stream.receivers if receiver.probed_at != NEVER]
        stream.leaving = bool(probing)
        for receiver in probing:
            if in_transit and receiver.is_in_reach:
                receiver.give_up_at = NEVER
            elif sent_at >= receiver.give_up_at or (
                sent_at >= receiver.empty_at and not in_transit
            ):
                self._resolve(receiver, EMPTY)
            elif sent_at >= receiver.probed_at:  # the leader has its credit
                due_at = now + _probe_s(now - sent_at) + _unreported_commit_s(stream)
                receiver.give_up_at = min(receiver.give_up_at, due_at)

    def on_leader(self, stream: Stream) -> None:
        """A new leader has yet to get the stream's credit."""
        for receiver in stream.receivers:
            receiver.give_up_at = NEVER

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
        if receiver.completed:
            return
        result: Any = probe.result
        if type(result) is not QueueStatsList:
            has_timed_out = is_transient(result) and not receiver.nonblocking
            self._resolve(receiver, EMPTY if has_timed_out else result)
            return
        stream = receiver.stream
        if not stream.open:  # `end` saw only the receivers that were already waiting
            self._resolve(receiver, EMPTY)
            return
        waits = receiver in stream.receivers
        if not any(queue.ready and not queue.paused for queue in result.queues):
            may_prefetch = not stream.begun and stream.allowance > 0
            may_have_lease = waits or may_prefetch or bool(stream.buffer)
            if not may_have_lease or stream.granted_at == LONG_AGO:
                self._resolve(receiver, EMPTY)
                return
            receiver.empty_at = min(receiver.empty_at, now)
        if not waits:
            self._streams.restore(stream)  # it looked idle during the probe
            self._enqueue(receiver)
        deliverable = sum(queue.ready - queue.held for queue in result.queues)
        # Leases that have yet to arrive no longer count as ready.
        unreceived = max(0, stream.missing_token - stream.known_token)
        position = stream.receivers.index(receiver)
        receiver.is_in_reach = position < max(1, deliverable + unreceived)
        receiver.probed_at = min(receiver.probed_at, now)
        receiver.probe_until = now + _probe_s(now - probe.submitted_at)
        stream.leaving = True
        self._streams.wake(stream)
        self._registry.keepalive_soon(stream.queue)
        self._registry.deadlines.set(receiver, now + REPROBE_S)

    def _resolve(self, receiver: Receiver, result: object) -> None:
        self._dequeue(receiver)
        self._finish(receiver, result)


def _probe_s(round_trip_s: float) -> float:
    return PROBE_S + DELIVERY_PROBES * min(round_trip_s, PROBE_MAX_S)


def _unreported_commit_s(stream: Stream) -> float:
    """An older leader promises nothing, so allow for a lease that commits as slowly as the last."""
    return 2 * min(stream.queue.response_s, PROBE_MAX_S) if stream.is_promised is None else 0.0


def _undelivered(receiver: Receiver) -> Unavailable:
    return Unavailable(
        f"the queue {receiver.stream.queue.name!r} has messages, but its leader delivered none in"
        " time; run 'coterie status' to check the disks"
    )


def _can_begin(stream: Stream, lease: Lease, now: float) -> bool:
    """Whether the report of its start would commit before a prefetched lease expires."""
    # A buffer that never runs empty hides the waits, but not the response times.
    commit_s = max(stream.peak_wait_s, min(stream.queue.response_s, WAIT_MAX_S))
    return lease.delivery.begun or lease.expires_at > now + commit_s
