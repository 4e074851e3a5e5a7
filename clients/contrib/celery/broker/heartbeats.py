"""Carries workers' heartbeats through a topic, because each would be a put for every other worker.

A consumer of heartbeats subscribes to its exchange's topic, and then says so with one more binding,
whose key is `SUBSCRIBED`. Publishers skip the queues that have it. The consumer still reads its
queue. So a user who may not use the topic works on either side.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
from collections import deque
from collections.abc import Callable, Iterator

from .....bus.timers import monotonic
from ....errors import CoterieError, PermissionDenied
from ....runtime.channel import Channel, on_loop
from ....runtime.sync_api import blocking
from ....topics import AsyncSubscription, AsyncTopic
from ..cluster import Cluster, stored_name
from ..retries import in_worker
from ..routing.topology import Topology

logger = logging.getLogger("coterie.celery")

REFUSED_S = 300.0
"""How long a refusal is believed. Asking each time would fill the nodes' audit log."""

HEARTBEAT = "worker.heartbeat"
SUBSCRIBED = "coterie:subscribed-to-heartbeats"
AHEAD_MAX = 100
BUFFERED_MAX = 2_000
BODY_BYTES_MAX = 8_192
"""A heartbeat has about 900. A larger one takes the queues, which bounds a listener's buffer."""
REROUTE_S = 10.0
"""A worker whose listeners all subscribe looks for others only this often. Keeping its near cache
valid for each heartbeat would cost the nodes more than the heartbeat."""

_all_subscribe_until: dict[tuple[str, str], float] = {}
"""By URL and topic. A worker receives on other connections than it sends on."""


def reroute() -> None:
    """Call this at each command or event, since a new monitor or worker begins by sending one."""
    _all_subscribe_until.clear()


@functools.lru_cache(64)
def _warn_once(refusal: str) -> None:
    logger.warning("Without a topic, each heartbeat is stored for every listener: %s", refusal)


class Heartbeats:
    """One per connection. `wake` is called from any thread when there is one to deliver."""

    def __init__(self, cluster: Cluster, topology: Topology, wake: Callable[[], None]) -> None:
        self._cluster = cluster
        self._topology = topology
        self._wake = wake
        self._listeners: dict[_Listener, tuple[str, str]] = {}
        self._refused_until = 0.0
        self._ahead = 0

    def publish(self, exchange: str, route: Callable[[], list[str]], body: bytes) -> list[str]:
        """Send a heartbeat to the subscribers, and return the other queues of `route()`."""
        if len(body) <= BODY_BYTES_MAX and monotonic() >= self._refused_until:
            with self._unless_refused():
                # Routing comes first, so a consumer that subscribes meanwhile misses nothing.
                others = self._not_subscribed(exchange, route)
                self._cluster.client.topic(self._topic(exchange)).publish(body)
                return others
        return route()

    def _not_subscribed(self, exchange: str, route: Callable[[], list[str]]) -> list[str]:
        site, now = (self._cluster.url, self._topic(exchange)), monotonic()
        if now < _all_subscribe_until.get(site, 0.0):
            return []
        queues, bindings = route(), self._topology.bindings(exchange)
        others = [queue for queue in queues if SUBSCRIBED not in bindings.get(queue, ())]
        if not others and in_worker():
            _all_subscribe_until[site] = now + REROUTE_S
        return others

    def listen(self, queue: str, exchange: str, deliver: Callable[[bytes], None]) -> None:
        if (queue, exchange) in self._listeners.values():
            return
        ttl_s = self._topology.queue(queue).get("ttl") or math.inf
        listener = _Listener(self._cluster.client._channel, ttl_s, self._wake, deliver)
        with self._unless_refused():
            listener.start(self._topic(exchange))
            self._listeners[listener] = queue, exchange
            self._topology.bind(queue, exchange, SUBSCRIBED)
            return
        self._topology.unbind(queue, exchange, SUBSCRIBED)  # of an earlier consumer

    def stop(self, queue: str) -> None:
        """Have a queue's heartbeats stored in it again."""
        breaker = self._cluster.breaker
        for listener, (its_queue, exchange) in list(self._listeners.items()):
            if its_queue == queue:
                del self._listeners[listener]
                listener.close()
                if not breaker.is_open:
                    with contextlib.suppress(CoterieError), breaker.watch():
                        self._topology.unbind(queue, exchange, SUBSCRIBED)

    def deliver_ahead(self) -> bool:
        """Heartbeats go before the queues, so that none follows its worker's farewell. But a
        worker that cannot keep up with them must still get tasks."""
        is_delivered = self._ahead < AHEAD_MAX and self.deliver_one()
        self._ahead = self._ahead + 1 if is_delivered else 0
        return is_delivered

    def deliver_one(self) -> bool:
        for listener, (queue, exchange) in list(self._listeners.items()):
            if listener.deliver_one():
                return True
            if listener.has_failed:
                del self._listeners[listener]
                self.listen(queue, exchange, listener.deliver)
        return False

    def close(self) -> None:
        while self._listeners:
            self._listeners.popitem()[0].close()

    def _topic(self, exchange: str) -> str:
        return stored_name(f"celery.heartbeats.{exchange}", self._cluster.prefix)

    @contextlib.contextmanager
    def _unless_refused(self) -> Iterator[None]:
        try:
            yield
        except PermissionDenied as error:
            self._refused_until = monotonic() + REFUSED_S
            _warn_once(str(error))


class _Listener:
    """Buffers a topic's messages on the client's loop, for kombu's thread."""

    def __init__(
        self,
        channel: Channel,
        ttl_s: float,
        wake: Callable[[], None],
        deliver: Callable[[bytes], None],
    ) -> None:
        self._impl = self  # for `blocking`
        self._channel = channel
        self._ttl_s = ttl_s
        self._wake = wake
        self._buffer: deque[tuple[float, bytes]] = deque(maxlen=BUFFERED_MAX)
        self.deliver = deliver
        self.has_failed = False

    def deliver_one(self) -> bool:
        while self._buffer:
            expires_at, body = self._buffer.popleft()
            if monotonic() < expires_at:  # An old one would bring a dead worker back to life.
                self.deliver(body)
                return True
        return False

    def close(self) -> None:
        with contextlib.suppress(RuntimeError):  # the client has closed
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    @on_loop(undo=lambda self, _: self.close())
    async def _start(self, topic: str) -> None:
        messages = await AsyncTopic(self._channel.driver, topic).subscribe()
        self._task = asyncio.create_task(self._receive(messages))

    start = blocking(_start)

    async def _receive(self, messages: AsyncSubscription) -> None:
        try:
            async with messages:
                async for message in messages:
                    self._buffer.append((monotonic() + self._ttl_s, message.body))
                    self._wake()
        except CoterieError:
            self.has_failed = True
            self._wake()
