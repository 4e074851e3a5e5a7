"""Ends a receiver whose time has run out. Only the leader can say that a queue is empty.

The client asks in two steps, and repeats them until the receiver has a message or this answer:

1. A linearizable read of the queue's statistics. A deposed leader cannot serve it.
   It follows the client's own releases.
2. A keepalive, whose response shows that no message is on its way to the stream, or left for it.

Without that answer within the client's timeout, the receiver fails.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ....protocols.queue.messages import GetStats, QueueStatsList
from ...errors import Empty, Unavailable
from ..records import Call
from .automatic import is_transient
from .receivers import EMPTY, Receivers
from .records import Receiver, Stream
from .registry import QueueRegistry
from .states import CLOSED
from .streams import Streams

POLL_S = 0.03


class EmptyOrUnavailable(Empty, Unavailable):
    """A `get` timed out, and the leader did not say whether the queue is empty."""


class ReceiverTimeouts:
    def __init__(self, registry: QueueRegistry, streams: Streams, receivers: Receivers) -> None:
        self._registry = registry
        self._streams = streams
        self._receivers = receivers

    def on_deadline(self, receiver: Receiver, now: float) -> None:
        core, stream = self._registry.core, receiver.stream
        receiver.overdue_at = min(receiver.overdue_at, now)
        if receiver.overdue_at < core.pauses.before(now, core.timeout):
            self._receivers.resolve(receiver, self._error(receiver, now))
            return
        self._registry.deadlines.set(receiver, now + POLL_S)
        if receiver.is_queued and not receiver.is_reading and not _awaits_releases(receiver):
            receiver.is_reading = True
            query = GetStats(stream.queue.name, exact=True)
            self._registry.send(stream.queue, query, partial(self._on_read, receiver), now)

    def _on_read(self, receiver: Receiver, call: Call) -> None:
        receiver.is_reading = False
        stream = receiver.stream
        result: Any = call.result
        if not receiver.is_queued or is_transient(result):
            return
        if type(result) is not QueueStatsList:
            self._receivers.resolve(receiver, result)
            return
        read_at = self._registry.core.last_contact_at(call.group)
        receiver.read_at = min(receiver.read_at, read_at)
        if any(queue.ready > queue.held and not queue.paused for queue in result.queues):
            self._receivers.ask(receiver)
        elif stream.buffer or stream.may_get_more:
            receiver.none_ready_at = min(receiver.none_ready_at, read_at)
        else:
            self._receivers.resolve(receiver, EMPTY)
            return
        stream.overdue[receiver] = None
        self._streams.mark_changed(stream)
        self._registry.keepalive_soon(stream.queue)

    def on_caught_up(self, stream: Stream, sent_at: float, is_exhausted: bool) -> None:
        """A keepalive's response shows that nothing is on its way to the stream."""
        if stream.buffer:
            return
        for receiver in list(stream.overdue):
            if sent_at < receiver.read_at:
                continue
            if is_exhausted or sent_at >= receiver.none_ready_at:
                self._receivers.resolve(receiver, EMPTY)

    def _error(self, receiver: Receiver, now: float) -> Unavailable:
        core, queue = self._registry.core, receiver.stream.queue
        group = self._registry.group_of(queue)
        if group and core.last_contact_at(group) > now - core.timeout / 2:
            cause = core.nodes.disk_full(now) or (
                "its leader responds, but delivered no message in time; "
                "run 'coterie status' to check the disks"
            )
        else:
            cause = core.nodes.silence(core.timeout, receiver.overdue_at)
        # Programs that wait expect `Empty` in an outage, and the others expect `Unavailable`.
        kind = Unavailable if receiver.nonblocking else EmptyOrUnavailable
        return kind(f"the queue {queue.name!r} may have messages: {cause}")


def _awaits_releases(receiver: Receiver) -> bool:
    """Whether this client is still giving back what it held when the receiver's time ran out."""
    queue = receiver.stream.queue
    if queue.takes:  # its caller may have left
        return True
    if receiver.closing is None:
        receiver.closing = [stream for stream in queue.streams.values() if stream.state is CLOSED]
    if any(stream.may_get_more for stream in receiver.closing):  # they release late deliveries
        return True
    if receiver.last_release is None:
        receiver.last_release = next(reversed(queue.releasing), 0)
    return receiver.last_release in queue.releasing
