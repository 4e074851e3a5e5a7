"""The leases that were cancelled or replaced, as far as their leader has told this client."""

from __future__ import annotations

import contextlib
from itertools import islice

from ....protocols.queue.messages import Delivered
from .automatic import AutomaticSettlements
from .records import Lease, Stream, Subscription
from .streams import Streams

MARKS_MAX = 200_000
"""The leader repeats each mark for as long as its lease lasts, so the oldest can be forgotten."""


class Marks:
    def __init__(self, streams: Streams, automatic: AutomaticSettlements) -> None:
        self._streams = streams
        self._automatic = automatic
        self._is_cancelled: dict[tuple[str, int], bool] = {}
        """By queue and token."""
        self._watching: list[Subscription] = []

    def is_marked(self, lease: Lease) -> bool:
        """For any thread."""
        return (lease.queue.name, lease.receipt.token) in self._is_cancelled

    def is_cancelled(self, lease: Lease) -> bool:
        """For any thread."""
        return self._is_cancelled.get((lease.queue.name, lease.receipt.token), False)

    def watch(self, subscription: Subscription) -> None:
        """Call its `on_cancelled` for as long as it has one, also after its stream has closed."""
        self._watching = [one for one in (*self._watching, subscription) if one.on_cancelled]

    def on_notification(self, notice: Delivered) -> None:
        marks = self._is_cancelled
        for token in notice.replaced:
            marks.setdefault((notice.queue, token), False)
        for token in notice.cancelled:
            marks[notice.queue, token] = True
        if len(marks) > MARKS_MAX:
            self._is_cancelled = dict(islice(marks.items(), len(marks) // 2, None))
        if (stream := self._streams.get(notice.consumer)) is not None:
            self._release_prefetched(stream)
        for subscription in self._watching if notice.cancelled else ():
            if subscription.name == notice.queue and subscription.on_cancelled is not None:
                subscription.on_cancelled()

    def _release_prefetched(self, stream: Stream) -> None:
        for lease in filter(self.is_marked, stream.buffer.copy()):
            with contextlib.suppress(ValueError):  # A worker thread has just taken it.
                stream.buffer.remove(lease)
                self._automatic.release(lease.receipt)
                self._streams.mark_changed(stream)
