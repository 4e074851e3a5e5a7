"""Keeps a partition's leader in step with this client's subscriptions, and takes in its messages.

One `UpdateFeed` is in flight at a time, with the topics that have changed since the last. If the
leader no longer has the feed, a new one is opened. That counts as a gap, as does a notification
that skips a position. The next message of each subscription then reports it.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Callable
from itertools import islice

from ....protocols.errors import Code
from ....protocols.plugin import Failure, GroupId
from ....protocols.topic.messages import (
    ITEMS_MAX,
    PLUGIN,
    FeedState,
    Relayed,
    UpdateFeed,
)
from ...errors import CLOSED, Busy, CoterieError, Unavailable
from ..plugin import Call, ClientPort
from .publisher import denied_topic
from .records import Subscriber, SubscribeRequest
from .seen_keys import SeenKeys

PUBLISHERS_MAX = 4_096
"""Publishers whose last number is kept. A retry comes long before so many others have published."""


class Feed:
    """`on_ready` asks for a `flush`."""

    def __init__(
        self,
        core: ClientPort,
        group: GroupId,
        on_ready: Callable[[Feed], None],
        acknowledge_bytes: int,
    ) -> None:
        self._acknowledge_bytes = acknowledge_bytes
        self._core = core
        self._group = group
        self._on_ready = on_ready
        self._subscribers: dict[str, dict[Subscriber, None]] = {}
        self._joining: dict[str, list[SubscribeRequest]] = {}
        self._confirming: list[SubscribeRequest] = []
        """The requests that the update in flight confirms."""
        self._changed: dict[str, None] = {}
        self._due = False
        self._in_flight = False
        self._version = 0
        self._epoch = 0
        self._position = 0
        self._drained = 0
        """The position up to which everything has arrived or is lost."""
        self._acknowledged = 0
        self._gaps = 0
        self._last_numbers: OrderedDict[bytes, int] = OrderedDict()
        self._seen_keys = SeenKeys()

    @property
    def is_idle(self) -> bool:
        return not (self._subscribers or self._joining or self._in_flight or self._epoch)

    # Subscriptions

    def subscribe(self, request: SubscribeRequest) -> None:
        topic = request.subscriber.topic
        self._joining.setdefault(topic, []).append(request)
        self._change(topic)

    def unsubscribe(self, subscriber: Subscriber, cause: object) -> None:
        if subscriber.ended is None:
            subscriber.ended = cause
        subscriber.wake(self._core)
        others = self._subscribers.get(subscriber.topic, {})
        others.pop(subscriber, None)
        if not others:
            self._subscribers.pop(subscriber.topic, None)
            self._change(subscriber.topic)

    def _change(self, topic: str) -> None:
        self._changed[topic] = None
        self.renew()

    def _end(self, topics: list[str], cause: object) -> None:
        for topic in topics:
            for request in self._joining.pop(topic, ()):
                self._core.complete(request, cause)
            for subscriber in list(self._subscribers.get(topic, ())):
                self.unsubscribe(subscriber, cause)

    def close(self, now: float) -> None:
        error = CoterieError(CLOSED)
        self._rejoin()
        self._end([*self._joining, *self._subscribers], error)
        if self._epoch or self._in_flight:  # If this is lost, the feed expires.
            update = UpdateFeed(self._epoch, self._version + 1, close=True)
            with contextlib.suppress(Busy):
                self._core.submit(Call(PLUGIN, update, group=self._group, done=lambda _: None), now)

    # Updates

    def renew(self) -> None:
        self._due = True
        self._on_ready(self)

    def flush(self, now: float) -> None:
        if self._in_flight or not self._due:
            return
        self._due = False
        if self.is_idle:
            self._changed.clear()
            self._last_numbers.clear()
            return
        call = Call(PLUGIN, self._next_update(), group=self._group, done=self._on_result)
        self._in_flight = True
        try:
            self._core.submit(call, now)
        except CoterieError as error:
            call.result = error
            self._on_result(call)

    def _next_update(self) -> UpdateFeed:
        self._version += 1
        self._acknowledged = self._drained
        close = not (self._subscribers or self._joining)
        add = []
        remove = []
        for topic in list(islice(self._changed, ITEMS_MAX)):
            del self._changed[topic]
            if topic in self._subscribers or topic in self._joining:
                add.append(topic)
                self._confirming += self._joining.pop(topic, ())
            else:
                remove.append(topic)
        return UpdateFeed(
            epoch=self._epoch,
            version=self._version,
            acknowledged=self._acknowledged,
            add=tuple(add),
            remove=tuple(remove),
            close=close,
        )

    def _on_result(self, call: Call) -> None:
        self._in_flight = False
        update = call.operation
        result = call.result
        assert isinstance(update, UpdateFeed)
        if type(result) is not FeedState:
            self._on_failure(update, result)
        elif result.epoch:
            self._on_updated(result)
        else:
            self._reopen()
        self._on_ready(self)

    def _on_updated(self, state: FeedState) -> None:
        if not self._epoch:
            self._position = state.position  # No subscription is owed what came before.
        self._epoch = state.epoch
        for request in self._confirming:
            subscriber = request.subscriber
            if subscriber.ended is None:
                subscriber.client = self._core.client
                subscriber.gaps = self._gaps
                self._subscribers.setdefault(subscriber.topic, {})[subscriber] = None
            else:
                self._changed[subscriber.topic] = None
            self._core.complete(request, subscriber.ended)
        self._confirming = []
        if self._changed:
            self._due = True
        self._note_drained(state.position)  # The response has followed what was sent before it.

    def _reopen(self) -> None:
        self._rejoin()
        self._gaps += 1
        self._epoch = 0
        self._position = self._drained = self._acknowledged = 0
        self._changed = dict.fromkeys([*self._subscribers, *self._joining])
        self._due = True

    def _rejoin(self) -> None:
        for request in self._confirming:
            self._joining.setdefault(request.subscriber.topic, []).append(request)
        self._confirming = []

    def _on_failure(self, update: UpdateFeed, error: object) -> None:
        """The update may have been applied, so the next one repeats it."""
        self._rejoin()
        self._changed |= dict.fromkeys(update.add + update.remove)
        if topic := denied_topic(error):
            self._end([topic], error)
            self._due = True
        elif type(error) is Failure and error.code is Code.PERMISSION_DENIED:
            self._end([*self._joining, *self._subscribers], error)
            self._reopen()
        else:
            for requests in self._joining.values():
                for request in requests:
                    self._core.complete(request, error)
            self._joining.clear()
            if not self._subscribers:
                self._reopen()  # The leader's copy, if any, expires.
            # After a refusal, the next renewal is the retry.
            self._due = isinstance(error, Unavailable)

    # Messages

    def on_notification(self, relayed: Relayed, now: float) -> None:
        if relayed.epoch != self._epoch or relayed.position < self._position:
            return
        if relayed.position > self._position:
            self._gaps += 1
        self._position = relayed.position + relayed.size
        self._note_drained(self._position)
        last = self._last_numbers.pop(relayed.publisher, 0)
        keys = dict(relayed.keys)
        for number, topic, body in relayed.rows:
            if number > last:
                last = number
                # With the topic, so that no publisher suppresses the messages of another topic.
                if number in keys and not self._seen_keys.add((topic, keys[number]), now):
                    continue
                for subscriber in self._subscribers.get(topic, ()):
                    subscriber.add(body, self._gaps)
                    subscriber.wake(self._core)
        self._last_numbers[relayed.publisher] = last
        if len(self._last_numbers) > PUBLISHERS_MAX:
            self._last_numbers.popitem(last=False)

    def _note_drained(self, position: int) -> None:
        self._drained = max(self._drained, position)
        if self._drained - self._acknowledged >= self._acknowledge_bytes:
            self.renew()
