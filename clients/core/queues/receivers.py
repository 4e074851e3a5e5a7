"""Hands the messages in a stream's buffer to the callers that wait for them, in order.

A delivery counts only once the client reports its start, which it does before the caller runs.
The caller waits for the leader to confirm that report in two cases:

- The lease may have ended, because this process was frozen or cut off. The leader reports neither
  an expiry nor a recall.
- The message may kill the process before the report has left it, again and again. So a consumer's
  first message, every redelivery and every last delivery are counted first.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any

from msgspec.structs import replace

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import ATTENDED, BEGIN, DONE, Settle, Settled, Settlement
from ...errors import Busy, CoterieError
from ..policy import NEVER
from ..records import Call
from .automatic import AutomaticSettlements
from .leases import LeaseExtender
from .records import Lease, QueueState, Receiver, Stream
from .registry import QueueRegistry
from .streams import Streams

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
        self._confirmations: list[tuple[Receiver, Any]] = []
        """Responses to handle at the end of the turn."""
        self._count = 0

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
            self.resolve(receiver, EMPTY)
            return
        receiver.is_queued = True
        stream.receivers.append(receiver)
        self._streams.mark_changed(stream)
        if receiver.nonblocking:
            # It gets credit only if there are messages, so it does not create the queue.
            self._registry.deadlines.set(receiver, now)
            return
        self.ask(receiver)
        if receiver.deadline is not None:
            self._registry.deadlines.set(receiver, receiver.deadline)

    def ask(self, receiver: Receiver) -> None:
        """Have the stream give the leader credit for a receiver."""
        receiver.stream.wanted += receiver.max_messages - receiver.credit
        receiver.credit = receiver.max_messages
        self._streams.mark_changed(receiver.stream)

    def resolve(self, receiver: Receiver, result: object) -> None:
        """Complete a receiver. Messages whose start it was confirming are released."""
        if not receiver.completed:
            self._release(receiver.stream.confirming.pop(receiver, []))
            self._dequeue(receiver)
            self._count -= 1
            self._registry.finish(receiver, result)

    def cancel(self, receiver: Receiver) -> None:
        """Remove a receiver and release any messages that it had just been given."""
        self.resolve(receiver, EMPTY)
        if isinstance(receiver.result, list):
            self._release(receiver.result)
            receiver.result = []

    def end(self, stream: Stream, result: object = EMPTY) -> None:
        """Close a stream and release its prefetched messages."""
        stream.open = False
        for receiver in (*stream.confirming, *stream.receivers):
            self.resolve(receiver, result)
        self._discard(stream)
        self._streams.mark_changed(stream)

    def close(self, error: CoterieError) -> None:
        for stream in self._streams:
            self.end(stream, error)

    def flush(self, now: float) -> None:
        """Handle the results of start reports and queue declarations."""
        for queue in self._automatic.take_stale():
            self.discard_prefetched(queue)
        if self._confirmations:
            confirmations, self._confirmations = self._confirmations, []
            for receiver, result in confirmations:
                self._on_confirmation(receiver, result, now)
        for queue in self._registry.take_declared():
            for stream in queue.streams.values():
                self._streams.mark_changed(stream)
                for receiver in list(stream.receivers) if queue.declare_error is not None else ():
                    self.resolve(receiver, queue.declare_error)

    def dispatch(self, stream: Stream, now: float) -> None:
        """Serve a stream's receivers from its buffer, and release what is left too long."""
        taken, stream.taken_directly = stream.taken_directly, 0
        wanted = stream.wanted or min(taken, 1)
        while stream.buffer and stream.receivers:
            receiver = stream.receivers[0]
            if leases := self._take(stream, receiver.max_messages, now):
                taken += len(leases)
                wanted = max(wanted, len(leases))  # a nonblocking receiver has no credit
                self._hand_over(receiver, leases, now)
        stream.resize_prefetch(taken, wanted, now)
        if (oldest := stream.oldest_if_unwanted(now)) is not None:
            stream.stop_prefetch()
            # Released now, they would be overtaken by a delivery that is still in transit.
            if not stream.may_get_more or now >= oldest.certain_until:
                self._discard(stream)

    def on_started(self, stream: Stream, lease: Lease, now: float) -> None:
        """Catch up with a thread that has taken a message from the buffer itself."""
        self._begin(stream, lease, now)
        stream.taken_directly += 1
        self._streams.mark_changed(stream)

    def discard_prefetched(self, queue: QueueState) -> None:
        """Hand over nothing more that was prefetched: it was recalled, or the queue was deleted."""
        for stream in queue.streams.values():
            if stream.buffer or stream.prefetch:
                self._discard(stream)
                self._streams.mark_changed(stream)

    def _take(self, stream: Stream, most: int, now: float) -> list[Lease]:
        leases: list[Lease] = []
        while len(leases) < most:
            try:
                lease = stream.buffer.popleft()
            except IndexError:
                break
            if lease.ttl_at > now:
                leases.append(lease)
            else:
                self._automatic.release(lease.receipt)
        return leases

    def _hand_over(self, receiver: Receiver, leases: list[Lease], now: float) -> None:
        stream = receiver.stream
        if receiver.confirms or any(stream.must_confirm(lease, now) for lease in leases):
            self._dequeue(receiver)
            stream.confirming[receiver] = leases
            rows = (
                Settlement(one.receipt.id, one.receipt.token, BEGIN, ATTENDED) for one in leases
            )
            done = partial(self._on_response, receiver)
            operation = Settle(stream.queue.name, tuple(rows))
            self._registry.send(stream.queue, operation, done, now, waits=True)
            return
        for lease in leases:
            self._begin(stream, lease, now)
        self.resolve(receiver, leases)

    def _on_response(self, receiver: Receiver, call: Call) -> None:
        self._confirmations.append((receiver, call.result))

    def _on_confirmation(self, receiver: Receiver, result: Any, now: float) -> None:
        stream = receiver.stream
        if (leases := stream.confirming.pop(receiver, None)) is None:
            return  # it has ended, and its messages were released
        self._streams.mark_changed(stream)
        begun: list[Lease] = []
        for position, lease in enumerate(leases):
            if type(result) is Settled and result.outcomes[position] == DONE and lease.ttl_at > now:
                lease.delivery = replace(lease.delivery, begun=True)
                lease.expires_at, lease.certain_until = now + lease.delivery.left_us / 1e6, NEVER
                self._begin(stream, lease, now)
                begun.append(lease)
            else:
                self._automatic.release(lease.receipt)
        if len(begun) < len(leases):
            self.discard_prefetched(stream.queue)
        if begun:
            stream.has_begun = True
            self.resolve(receiver, begun)
        else:
            receiver.is_queued = True
            receiver.read_at = receiver.none_ready_at = receiver.unserved_at = NEVER
            receiver.last_release = None
            stream.receivers.appendleft(receiver)
            self.ask(receiver)

    def _begin(self, stream: Stream, lease: Lease, now: float) -> None:
        if not lease.delivery.begun:
            self._automatic.add(lease.receipt, BEGIN)
        self._leases.on_handover(lease, stream.auto_extend, now)

    def _dequeue(self, receiver: Receiver) -> None:
        stream = receiver.stream
        if receiver.is_queued:
            stream.receivers.remove(receiver)
            stream.wanted -= receiver.credit
            receiver.is_queued, receiver.credit = False, 0
            self._streams.mark_changed(stream)

    def _discard(self, stream: Stream) -> None:
        stream.stop_prefetch()
        with contextlib.suppress(IndexError):  # a thread took the last one
            while stream.buffer:
                self._automatic.release(stream.buffer.pop().receipt)

    def _release(self, leases: list[Lease]) -> None:
        for lease in leases:
            self._automatic.release(lease.receipt)
