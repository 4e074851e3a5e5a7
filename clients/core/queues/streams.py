"""The table of the client's streams, and which of them changed during this turn."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count

from ...errors import Busy
from ..records import remember
from .records import QueueState, Stream, Subscription
from .states import ASLEEP, NEXT, POLLING, Event

STREAMS_MAX = 10_000

DROPPED_MAX = 1_000
"""Dropped streams whose last token is remembered, to recognize late duplicates."""


class Streams:
    """Streams by number."""

    def __init__(self) -> None:
        self._streams: dict[int, Stream] = {}
        self.new_number = count(1).__next__
        """For any thread."""
        self.changed: dict[Stream, None] = {}
        """Each stays here until `mark_handled`."""
        self._active: dict[int, Stream] = {}
        self.asleep: dict[int, Stream] = {}
        """The streams that the leader has parked. They are not `active`."""
        self._dropped: dict[int, int] = {}

    def __iter__(self) -> Iterator[Stream]:
        return iter(self._streams.values())

    def get(self, number: int) -> Stream | None:
        return self._streams.get(number)

    def active(self) -> Iterable[Stream]:
        """Return at least the streams that are neither idle nor asleep."""
        return self._active.values()

    def known_token(self, number: int) -> int:
        """Return the last token received on a stream, even if it was dropped since."""
        stream = self._streams.get(number)
        return self._dropped.get(number, 0) if stream is None else stream.known_token

    def move_to_end(self, stream: Stream) -> None:
        self._active[stream.number] = self._active.pop(stream.number)

    def on_event(self, stream: Stream, event: Event) -> None:
        """Make the transitions of `states.py`."""
        stream.deliveries = NEXT.get((stream.deliveries, event), stream.deliveries)
        stream.state = NEXT.get((stream.state, event), stream.state)
        if stream.state in ASLEEP:
            self._active.pop(stream.number, None)
            self.asleep[stream.number] = stream
        elif self.asleep.pop(stream.number, None):
            self._active[stream.number] = stream

    def open(self, queue: QueueState, subscription: Subscription | None = None) -> Stream:
        """Open a stream on a queue. Raises `Busy`."""
        if len(self._streams) >= STREAMS_MAX:
            self._drop_idle()
        return self.add(Stream(queue, self.new_number(), subscription))

    def add(self, stream: Stream) -> Stream:
        self._streams[stream.number] = stream.queue.streams[stream.number] = stream
        return stream

    def _drop_idle(self) -> None:
        idle = [stream for stream in self._streams.values() if stream.evictable]
        if not idle:
            raise Busy(f"{STREAMS_MAX} consumers are open in this client; close some of them")
        for stream in idle:
            self.drop(stream)

    def drop(self, stream: Stream) -> None:
        self._streams.pop(stream.number, None)
        self._active.pop(stream.number, None)
        remember(self._dropped, stream.number, stream.known_token, DROPPED_MAX)
        stream.queue.streams.pop(stream.number, None)
        if stream.queue.get_stream is stream:
            stream.queue.get_stream = None

    def mark_changed(self, stream: Stream) -> None:
        if stream not in self.changed:
            self.changed[stream] = None
            self._active[stream.number] = stream
            if stream.state is not POLLING:
                self.on_event(stream, Event.CHANGE)

    def mark_handled(self, stream: Stream) -> None:
        del self.changed[stream]
        if stream.idle or stream.number not in self._streams:
            self._active.pop(stream.number, None)
