"""The table of the client's streams, and which of them changed during this turn."""

from __future__ import annotations

from collections.abc import Iterator

from ...errors import Busy
from .records import QueueState, Stream

STREAMS_MAX = 10_000


class Streams:
    """Streams by number."""

    def __init__(self) -> None:
        self._streams: dict[int, Stream] = {}
        self._next = 1
        self._changed: list[Stream] = []

    def __iter__(self) -> Iterator[Stream]:
        return iter(self._streams.values())

    def get(self, number: int) -> Stream | None:
        return self._streams.get(number)

    def move_to_end(self, stream: Stream) -> None:
        self._streams[stream.number] = self._streams.pop(stream.number)

    def open(self, queue: QueueState, begun: bool, auto_extend: bool = False) -> Stream:
        """Open a stream on a queue. Raises `Busy`."""
        if len(self._streams) >= STREAMS_MAX:
            self._drop_idle()
        stream = Stream(queue, self._next, begun, auto_extend)
        self._next += 1
        self._streams[stream.number] = queue.streams[stream.number] = stream
        return stream

    def _drop_idle(self) -> None:
        """Evict idle streams, but no open subscription: it may be busy with a message."""
        streams = self._streams.values()
        idle = [stream for stream in streams if stream.idle and (stream.begun or not stream.open)]
        if not idle:
            raise Busy(f"{STREAMS_MAX} consumers are open in this client; close some of them")
        for stream in idle:
            self.drop(stream)

    def drop(self, stream: Stream) -> None:
        self._streams.pop(stream.number, None)
        stream.queue.streams.pop(stream.number, None)
        if stream.queue.get_stream is stream:
            stream.queue.get_stream = None

    def mark_changed(self, stream: Stream) -> None:
        if not stream.changed:
            stream.changed = True
            self._changed.append(stream)

    def take_changed(self) -> list[Stream]:
        """Return the changed streams. The caller clears `changed` after handling each."""
        changed, self._changed = self._changed, []
        return changed
