"""Hands the messages in a stream's buffer to the callers that wait for them, in order.
The callers of one turn are served together, and share one report.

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
from typing import Any, TypeAlias

from msgspec.structs import replace

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import ATTENDED, BEGIN, DONE, Settle, Settled, Settlement
from ...errors import Busy, CoterieError
from ..policy import NEVER
from ..records import Call
from .automatic import BATCH_ROWS, AutomaticSettlements
from .leases import LeaseExtender
from .records import Lease, QueueState, Receiver, Stream, Subscription
from .registry import QueueRegistry
from .states import CLOSED, Event
from .streams import Streams

RECEIVERS_MAX = 65_536
EMPTY = Failure(Code.WOULD_BLOCK, "the queue has no message ready")

Shares: TypeAlias = dict[Receiver, list[Lease]]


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
        self._confirmations: list[tuple[Shares, Any]] = []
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
        if stream.state is CLOSED:
            self.resolve(receiver, EMPTY)
            return
        receiver.is_queued = True
        stream.receivers.append(receiver)
        self._streams.mark_changed(stream)
        if receiver.nonblocking:
            # It gets credit only if there are messages, so it does not create the queue.
            self._registry.deadlines.set(receiver, now)
            return
        receiver.credit = receiver.max_messages
        stream.wanted += receiver.credit
        if receiver.deadline is not None:
            self._registry.deadlines.set(receiver, receiver.deadline)

    def join(self, subscription: Subscription) -> Receiver | None:
        """Add a caller to the stream's last receiver, if that is shared."""
        stream = subscription.stream
        if stream is None or not stream.receivers or self._count >= RECEIVERS_MAX:
            return None
        receiver = stream.receivers[-1]
        if receiver.split is None or subscription.client != self._registry.core.client:
            return None
        self._count += 1
        stream.wanted += 1
        receiver.credit = receiver.max_messages = receiver.max_messages + 1
        if stream not in self._streams.changed:
            self._streams.mark_changed(stream)
        return receiver

    def leave(self, receiver: Receiver) -> bool:
        """Remove one caller from a shared receiver. Return False if it is too late."""
        if not receiver.is_queued or receiver.queue.client != self._registry.core.client:
            return False
        self._count -= 1
        receiver.max_messages -= 1
        self.ask(receiver)
        if not receiver.max_messages:
            self.resolve(receiver, [])
        return True

    def add_confirming(self, receiver: Receiver, now: float) -> None:
        """Add a receiver that awaits a `Take`. `on_committed` or `requeue` follows."""
        self._count += 1
        receiver.stream.confirming[receiver] = []
        deadline = now if receiver.nonblocking else receiver.deadline
        if deadline is not None:
            self._registry.deadlines.set(receiver, deadline)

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
            self._count -= receiver.callers
            self._registry.finish(receiver, result)

    def cancel(self, receiver: Receiver) -> None:
        """Remove a receiver and release any messages that it had just been given."""
        self.resolve(receiver, EMPTY)
        if isinstance(receiver.result, list):
            self._release(receiver.result)
            receiver.result = []

    def end(self, stream: Stream, result: object = EMPTY) -> None:
        """Close a stream and release its prefetched messages."""
        self._streams.on_event(stream, Event.CLOSE)
        for receiver in (*stream.confirming, *stream.receivers):
            self.resolve(receiver, result)
        self._discard(stream)
        self._streams.mark_changed(stream)

    def close(self, error: CoterieError, now: float) -> None:
        for stream in self._streams:
            self._begin_started(stream, now)
            self.end(stream, error)

    def flush(self, now: float) -> None:
        """Handle the results of start reports and queue declarations."""
        for queue in self._automatic.take_stale():
            self.discard_prefetched(queue)
        if self._confirmations:
            confirmations, self._confirmations = self._confirmations, []
            for shares, result in confirmations:
                self._on_confirmation(shares, result, now)
        for queue in self._registry.take_declared():
            for stream in queue.streams.values():
                self._streams.mark_changed(stream)
                for receiver in list(stream.receivers) if queue.declare_error is not None else ():
                    self.resolve(receiver, queue.declare_error)

    def dispatch(self, stream: Stream, now: float) -> None:
        """Serve a stream's receivers from its buffer, and release what is left too long."""
        taken = self._begin_started(stream, now)
        wanted = stream.wanted or min(taken, 1)
        stream.is_stale = stream.holds_stale_messages(now)
        while stream.buffer and stream.receivers and stream.has_room and not stream.is_stale:
            if leases := self._take(stream, _batch_size(stream), now):
                taken += len(leases)
                wanted = max(wanted, len(leases))  # a nonblocking receiver has no credit
                self._hand_over(stream, leases, now)
        stream.resize_prefetch(taken, wanted, now)
        if (oldest := stream.oldest_if_unwanted(now)) is not None:
            stream.stop_prefetch()
            # Released now, they would be overtaken by a delivery that is still in transit.
            if not stream.may_get_more or now >= oldest.certain_until:
                self._discard(stream)

    def on_started(self, stream: Stream, lease: Lease) -> None:
        """Note a message that a thread has taken from the buffer itself."""
        if stream.queue.client == self._registry.core.client:
            stream.started.append(lease)
            self._streams.mark_changed(stream)

    def _begin_started(self, stream: Stream, now: float) -> int:
        """Report the starts that `on_started` has noted, and return their number."""
        if not stream.started:
            return 0
        leases, stream.started = stream.started, []
        self._begin(stream, leases, now)
        return len(leases)

    def discard_prefetched(self, queue: QueueState) -> None:
        """Hand over nothing more that was prefetched: it was recalled, or the queue was deleted."""
        for stream in queue.streams.values():
            if stream.buffer or stream.prefetch:
                self._discard(stream)
                self._streams.mark_changed(stream)

    def _take(self, stream: Stream, most: int, now: float) -> list[Lease]:
        leases: list[Lease] = []
        pace = stream.queue.pace
        while len(leases) < most:
            try:
                lease = stream.buffer.popleft()
            except IndexError:
                break
            if lease.ttl_at > now and (pace is None or pace.admit(now, lease.delivery.group)):
                leases.append(lease)
            else:
                self._automatic.release(lease.receipt)
        return leases

    def _hand_over(self, stream: Stream, leases: list[Lease], now: float) -> None:
        """Divide messages among the first receivers."""
        shares: Shares = {}
        confirms = stream.must_confirm(leases, now)
        start = 0
        while start < len(leases):
            receiver = _pop_receiver(stream, len(leases) - start)
            shares[receiver] = leases[start : start + receiver.max_messages]
            start += receiver.max_messages
            confirms = confirms or receiver.confirms
        if confirms:
            stream.confirming.update(shares)
            rows = [
                Settlement(one.receipt.id, one.receipt.token, BEGIN, ATTENDED) for one in leases
            ]
            done = partial(self._on_response, shares)
            operation = Settle(stream.queue.name, tuple(rows))
            self._registry.send(stream.queue, operation, done, now, waits=True)
        else:
            self._begin(stream, leases, now)
            self._count -= sum([receiver.callers for receiver in shares])
            self._registry.core.complete_all(shares, shares.values())

    def _on_response(self, shares: Shares, call: Call) -> None:
        self._confirmations.append((shares, call.result))

    def _on_confirmation(self, shares: Shares, result: Any, now: float) -> None:
        outcomes = iter(result.outcomes if type(result) is Settled else ())
        for receiver, leases in shares.items():
            begun = [one for one in leases if next(outcomes, None) == DONE and one.ttl_at > now]
            if receiver.completed:
                continue  # its messages were released
            if len(begun) < len(leases):
                kept = set(begun)
                self._release([lease for lease in leases if lease not in kept])
                self.discard_prefetched(receiver.stream.queue)
            for lease in begun:
                lease.delivery = replace(lease.delivery, begun=True)
                lease.expires_at, lease.certain_until = now + lease.delivery.left_us / 1e6, NEVER
            if begun:
                receiver.stream.has_begun = True
                self.on_committed(receiver, begun, now)
        for receiver in reversed(shares):
            if receiver.split and not receiver.completed:  # its remaining callers ask again
                del receiver.stream.confirming[receiver]
                self.resolve(receiver, [])
            elif not receiver.completed:
                self.requeue(receiver)
                self.ask(receiver)

    def on_committed(self, receiver: Receiver, leases: list[Lease], now: float) -> None:
        """Complete a confirming receiver with the messages whose start is committed."""
        stream = receiver.stream
        del stream.confirming[receiver]
        self._streams.mark_changed(stream)
        if not receiver.confirms:  # an extension could cut short one by the message's worker
            self._begin(stream, leases, now)
        self.resolve(receiver, leases)

    def requeue(self, receiver: Receiver) -> None:
        """Make a confirming receiver that got nothing the first in its stream again."""
        del receiver.stream.confirming[receiver]
        receiver.is_queued = True
        receiver.read_at = receiver.none_ready_at = NEVER
        receiver.last_release = None
        receiver.stream.receivers.appendleft(receiver)

    def _begin(self, stream: Stream, leases: list[Lease], now: float) -> None:
        self._automatic.begin(stream.queue, leases)
        self._leases.on_handover(leases, now)
        if stream.subscription is not None and stream.subscription.auto_extend:
            self._leases.keep(leases, now)

    def _dequeue(self, receiver: Receiver) -> None:
        stream = receiver.stream
        if receiver.is_queued:
            stream.receivers.remove(receiver)
            stream.overdue.pop(receiver, None)
            stream.wanted -= receiver.credit
            receiver.is_queued, receiver.credit = False, 0
            self._streams.mark_changed(stream)

    def _discard(self, stream: Stream) -> None:
        stream.stop_prefetch()
        stream.is_stale = False
        with contextlib.suppress(IndexError):  # a thread took the last one
            while stream.buffer:
                self._automatic.release(stream.buffer.pop().receipt)

    def _release(self, leases: list[Lease]) -> None:
        for lease in leases:
            self._automatic.release(lease.receipt)


def _batch_size(stream: Stream) -> int:
    """How many messages the first receivers ask for, as far as one report can hold them."""
    size, buffered = 0, len(stream.buffer)
    for receiver in stream.receivers:
        if size and (size >= buffered or size + receiver.max_messages > BATCH_ROWS):
            break
        size += receiver.max_messages
    return min(size, BATCH_ROWS)


def _pop_receiver(stream: Stream, messages: int) -> Receiver:
    """Dequeue the first receiver, or as many of its callers as there are messages."""
    first = stream.receivers[0]
    if first.split and first.max_messages > messages:
        stream.wanted -= messages
        first.credit = first.max_messages = first.max_messages - messages
        future = first.split(messages)
        return replace(first, future=future, max_messages=messages, is_queued=False, credit=0)
    stream.receivers.popleft()
    stream.overdue.pop(first, None)
    stream.wanted -= first.credit
    first.is_queued, first.credit = False, 0
    return first
