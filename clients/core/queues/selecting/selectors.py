"""The client's selectors: passes each event to the `Selection` that it concerns."""

from __future__ import annotations

from collections.abc import Iterator

from .....protocols.plugin import GroupId
from .....protocols.queue.messages import Offered
from ....errors import Busy, CoterieError
from ...locating.needs import Need
from ...policy import NEVER
from ..receivers import Receivers
from ..records import QueueRequest, Select, Selector, Stream, Subscription
from ..registry import QueueRegistry
from ..streams import Streams
from .selection import Selection
from .watches import Watch


class Selectors:
    def __init__(self, registry: QueueRegistry, streams: Streams, receivers: Receivers) -> None:
        self._registry = registry
        self._streams = streams
        self._receivers = receivers
        self._selections: dict[Selector, Selection] = {}
        registry.core.needs.sources.append(self._needs)

    def submit(self, request: Select, now: float) -> None:
        selector = request.selector
        selection = self._selections.get(selector)
        if selection is None:
            selection = Selection(selector, self._registry, self._streams, self._receivers)
            self._selections[selector] = selection
        for subscription, rank in request.ranks.items():
            if not subscription.ended and (stream := self._open(selector, subscription, now)):
                selection.add(subscription, stream, rank)
        if request.ranks:
            selection.replace_request(request)
        selection.wake()

    def _open(self, selector: Selector, subscription: Subscription, now: float) -> Stream | None:
        """Return None for a subscription that has failed, or belongs to the parent process."""
        registry, stream = self._registry, subscription.stream
        if stream is not None:
            is_own = subscription.client == registry.core.client and stream.selector is selector
            return stream if is_own else None
        queue = registry.queue(subscription.name)
        try:
            stream = self._streams.open(queue, subscription)
        except Busy as error:
            selector.on_result(subscription, error)
            return None
        subscription.client, subscription.stream = registry.core.client, stream
        stream.selector = selector
        self._streams.mark_changed(stream)
        registry.declare(QueueRequest(queue=queue, defaults=subscription.defaults), now)
        return stream

    def remove(self, stream: Stream, now: float) -> None:
        if stream.selector is not None:
            selection = self._selections[stream.selector]
            selection.remove(selection.queues[stream.queue.name], None, now)

    def flush(self, now: float) -> None:
        """It runs before flow control, so that a served stream does not withdraw its credit."""
        if not self._selections:
            return
        for stream in list(self._streams.changed):
            if stream.selector is not None:
                self._selections[stream.selector].on_changed(stream, now)
        for selector, selection in list(self._selections.items()):
            if now >= selection.due_at:
                selection.flush(now)
                if not selection.queues and not selection.watches:
                    selection.replace_request(None)
                    del self._selections[selector]

    def deadline(self) -> float | None:
        if not self._selections:
            return None
        due_at = min([selection.due_at for selection in self._selections.values()])
        return None if due_at == NEVER else due_at

    def on_exhausted(self, stream: Stream, now: float) -> None:
        if stream.selector is not None:
            self._selections[stream.selector].on_exhausted(stream, now)

    def on_offered(self, notification: Offered, now: float) -> None:
        for watch in self._watches():
            if watch.number == notification.watch:
                watch.on_offer(notification.offer, now)

    def on_leader(self, group: GroupId) -> None:
        for watch in self._watches():
            if watch.group == group:
                watch.register()

    def on_notifications_lost(self) -> None:
        for watch in self._watches():
            watch.poll_soon()

    def _watches(self) -> Iterator[Watch]:
        for selection in self._selections.values():
            yield from selection.watches.values()

    def _needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        """Each leader must be able to send its offers."""
        for watch in self._watches():
            yield self._registry.core.last_leader_of(watch.group), now + timeout_s

    def close(self, error: CoterieError, now: float) -> None:
        for selection in self._selections.values():
            for queue in list(selection.queues.values()):
                selection.remove(queue, None, now)
            selection.replace_request(None, error)
        self._selections.clear()
