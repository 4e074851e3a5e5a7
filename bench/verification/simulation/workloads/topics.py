"""Topic workload: publishes bursts, and reads a subscription that it replaces now and then."""

from __future__ import annotations

import random
from functools import partial

from .....clients.core.core import Call
from .....clients.core.topics.plugin import TopicClientPlugin
from .....clients.core.topics.records import (
    PublishRequest,
    Subscriber,
    SubscribeRequest,
    UnsubscribeRequest,
)
from .....clients.errors import Unavailable
from .....protocols.errors import Code
from .....protocols.plugin import Failure
from .....protocols.topic.messages import PLUGIN
from ..checkers.suite import Checkers
from ..checkers.topics import Listener, Publication
from ..client import SimulatedClient
from ..scenario import Scenario
from .base import Workload


class TopicWorkload(Workload):
    """It ends only once its subscription has brought a message that it published after the faults,
    which shows that the subscription has returned."""

    plugin = PLUGIN

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self._checker = checkers.topics
        self._setup = client.scenario.topics
        added = client.core._plugins.by_name.get(PLUGIN)
        if not isinstance(added, TopicClientPlugin):
            added = TopicClientPlugin(client.core, self._setup.window_bytes // 4)
            client.core.add_plugin(added)
        self._topics = added
        self._subscription: tuple[Subscriber, Listener] | None = None
        self._replaces = source.choice((0.0, 0.02, 0.3))
        self._pending = 0
        self._final: list[Publication] = []

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return source.choice((1, 1, 2)) if scenario.topics.names else 0

    def begin(self) -> None:
        if self._subscription is None:
            self._subscribe()
            return
        subscriber, listener = self._subscription
        done = self._read(subscriber, listener)
        if done or (not self.client.finishing and self.random.random() < self._replaces):
            self._topics.submit(UnsubscribeRequest(subscriber=subscriber), self.client.now())
            self._subscription = None
            if done:
                self.client.ended()
            else:
                self._subscribe()
        elif self.client.finishing:
            self._final.append(self._publish(subscriber.topic))
        else:
            for _ in range(self.random.choice((1, 1, 3, 8))):
                self._publish(self.random.choice(self._setup.names))

    def _subscribe(self) -> None:
        subscriber = Subscriber(
            self.random.choice(self._setup.names),
            max_length=self.random.choice((3, 10_000, 10_000)),
            max_bytes=self.random.choice((12, 10_000, 10_000)),
        )
        request = SubscribeRequest(subscriber=subscriber, future=self._on_subscribed)
        self._topics.submit(request, self.client.now())

    def _on_subscribed(self, request: SubscribeRequest) -> None:
        subscriber = request.subscriber
        if request.result is None:
            listener = self._checker.subscribed(self.client.name, subscriber.topic)
            self._subscription = (subscriber, listener)
        elif type(request.result) is Failure and request.result.code is Code.UNSUPPORTED:
            self.checkers.reached.add("unsupported_request")
        self.client.later(self.begin)

    def _read(self, subscriber: Subscriber, listener: Listener) -> bool:
        """Empty the buffer. Return whether it had one of the final messages."""
        done = False
        while (taken := subscriber.take()) is not None:
            self.checkers.reached.add("topic_gap" if taken[1] else "topic_message")
            done |= self._checker.received(listener, *taken) in self._final
        return done

    def _publish(self, topic: str) -> Publication:
        publication = self._checker.publishing(self.client.name, topic)
        done = partial(self._on_published, publication)
        self._pending += 1
        request = PublishRequest(topic=topic, body=publication.body, future=done)
        self._topics.submit(request, self.client.now())
        return publication

    def _on_published(self, publication: Publication, call: Call) -> None:
        if type(call.result) is int:
            self._checker.published(publication)
        publication.refused = isinstance(call.result, Unavailable)
        self._pending -= 1
        if not self._pending:
            self.client.later(self.begin)
