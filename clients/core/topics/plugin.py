"""Routes topic calls to each partition's publisher and feed, and runs their timers."""

from __future__ import annotations

from ....protocols.plugin import GroupId, Notification
from ....protocols.topic.messages import FEED_S, PLUGIN, Publish, Relayed
from ...errors import CLOSED, CoterieError
from ..plugin import NEVER, Call, ClientPlugin, ClientPort, Deadlines, next_keepalive
from .feed import Feed
from .listeners import Listener, Listeners
from .publisher import Publisher
from .records import PublishRequest, SubscribeRequest, UnsubscribeRequest, WaitRequest

RENEW_S = FEED_S / 3
"""All feeds are renewed within this time. In between, the nodes announce new leaders."""

ACKNOWLEDGE_BYTES = 1 << 20
"""A feed is also renewed after so much, which keeps the leader's window open."""

UNSUBSCRIBED = "the subscription is closed; subscribe again"


class TopicClientPlugin(ClientPlugin):
    plugin = PLUGIN

    def __init__(self, core: ClientPort, acknowledge_bytes: int = ACKNOWLEDGE_BYTES) -> None:
        self._core = core
        self._acknowledge_bytes = acknowledge_bytes
        self._publishers: dict[GroupId, Publisher] = {}
        self._feeds: dict[GroupId, Feed] = {}
        self._listeners = Listeners(core)
        self._unrouted: list[PublishRequest | SubscribeRequest] = []
        """They wait for the partition count."""
        self._probing = False
        self._ready: dict[Publisher | Feed, None] = {}
        self._deadlines = Deadlines()
        self._renew_at = NEVER

    def submit(self, call: Call, now: float) -> None:
        """Take a `TopicRequest`. Raises `CoterieError` after `close`."""
        if self._core.closing:
            raise CoterieError(CLOSED)
        if isinstance(call, WaitRequest):
            call.subscriber.wait(call, self._core, self._deadlines)
        elif isinstance(call, UnsubscribeRequest):
            self._unsubscribe(call)
            self._core.complete(call, None)
        elif isinstance(call, SubscribeRequest) and isinstance(call.subscriber, Listener):
            self._listeners.subscribe(call.subscriber)
            self._contact_nodes(now)
            self._core.complete(call, None)
        else:
            assert isinstance(call, PublishRequest | SubscribeRequest)
            self._unrouted.append(call)

    def cancel(self, call: Call, now: float) -> None:
        if isinstance(call, WaitRequest):
            call.subscriber.waits.pop(call, None)
            self._core.complete(call, None)
        elif isinstance(call, SubscribeRequest):
            self._unsubscribe(call)

    def _unsubscribe(self, call: SubscribeRequest | UnsubscribeRequest) -> None:
        subscriber = call.subscriber
        error = CoterieError(UNSUBSCRIBED)
        if isinstance(subscriber, Listener):
            self._listeners.unsubscribe(subscriber, error)
        elif subscriber.client == self._core.client:
            self._feeds[self._core.group_of(subscriber.key)].unsubscribe(subscriber, error)
        subscriber.ended = error
        subscriber.buffer.clear()

    # Routing

    def _route(self, now: float) -> None:
        core = self._core
        if not core.partitions:
            self._probe(now)
            return
        requests = self._unrouted
        self._unrouted = []
        for request in requests:
            if isinstance(request, PublishRequest):
                group = core.group_of(request.key or request.topic)
                if group not in self._publishers:
                    self._publishers[group] = Publisher(core, group, self._on_ready)
                self._publishers[group].add(request)
            else:
                group = core.group_of(request.subscriber.key)
                if group not in self._feeds:
                    self._feeds[group] = Feed(core, group, self._on_ready, self._acknowledge_bytes)
                self._feeds[group].subscribe(request)
                self._renew_at = min(self._renew_at, next_keepalive(now, RENEW_S))

    def _probe(self, now: float) -> None:
        """Publish nothing, so that the core finds the partitions or says why it cannot."""
        if self._probing:
            return
        first = self._unrouted[0]
        topic = first.topic if isinstance(first, PublishRequest) else first.subscriber.topic
        self._probing = True
        try:
            self._core.submit(Call(PLUGIN, Publish(()), key=topic, done=self._on_probed), now)
        except CoterieError as error:
            self._fail_unrouted(error)

    def _on_probed(self, call: Call) -> None:
        if not self._core.partitions:
            self._fail_unrouted(call.result)

    def _fail_unrouted(self, error: object) -> None:
        self._probing = False
        for request in self._unrouted:
            self._core.complete(request, error)
        self._unrouted = []

    def _on_ready(self, part: Publisher | Feed) -> None:
        self._ready[part] = None

    def _renew(self, now: float) -> None:
        active = [feed for feed in self._feeds.values() if not feed.is_idle]
        self._renew_at = next_keepalive(now, RENEW_S) if active else NEVER
        for feed in active:
            feed.renew()
        self._contact_nodes(now)

    def _contact_nodes(self, now: float) -> None:
        """Any node may become the leader, and it can notify only a client that has contacted it."""
        if self._listeners.active:
            self._renew_at = min(self._renew_at, next_keepalive(now, RENEW_S))
            self._core.watch_leaders(now)

    # The interface of a client plugin

    def flush(self, now: float) -> None:
        if self._unrouted:
            self._route(now)
        while self._ready:
            ready = self._ready
            self._ready = {}
            for part in ready:
                part.flush(now)
            if any(type(part) is Feed and not part.is_idle for part in ready):
                self._core.watch_leaders(now)

    def on_notifications_lost(self, now: float) -> None:
        self._renew(now)

    def on_notification(self, notification: Notification, now: float) -> None:
        if type(notification) is Relayed and notification.group in self._feeds:
            self._feeds[notification.group].on_notification(notification, now)

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        self._contact_nodes(now)
        if group in self._feeds:
            self._feeds[group].renew()

    def deadline(self) -> float | None:
        earliest = min(self._renew_at, self._deadlines.earliest())
        return None if earliest == NEVER else earliest

    def on_deadline(self, now: float) -> None:
        if now >= self._renew_at:
            self._renew(now)
        for _, wait in self._deadlines.pop_due(now):
            self.cancel(wait, now)

    def close(self, now: float) -> None:
        error = CoterieError(CLOSED)
        self._fail_unrouted(error)
        for publisher in self._publishers.values():
            publisher.fail_waiting(error)
        for feed in self._feeds.values():
            feed.close(now)
        for listener in list(self._listeners.active):
            self._listeners.unsubscribe(listener, error)
