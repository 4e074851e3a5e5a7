"""Topics: publish/subscribe without storage."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

from ..protocols.topic.messages import BODY_BYTES_MAX
from .core.topics.records import (
    PublishRequest,
    Subscriber,
    SubscribeRequest,
    UnsubscribeRequest,
    WaitRequest,
)
from .errors import CLOSED, CoterieError, Empty, TooLarge, expect, result_of, unexpected
from .plugin import (
    BlockingIterator,
    Channel,
    Codec,
    Duration,
    Loads,
    Named,
    blocking,
    check_name,
    client_id,
    encoder_of,
    guarded,
    keywords_only,
    refuse_pickling,
    wait_of,
)

MAX_LENGTH = 10_000
MAX_BYTES = 16 << 20

NOT_ACTIVE = "the subscription is not active; await or enter a new subscribe()"


@dataclass(frozen=True, slots=True)
class TopicMessage:
    """A message from a subscription.

    `missed` says that earlier messages may have been lost. The causes are a full buffer, a codec's
    error, a broken or slow connection, a stalled process and a change of the topic's leader.

    ```python
    with client.topic("news").subscribe() as messages:
        client.topic("news").publish(b"hello")
        if messages.get(timeout=5).missed:
            print("some messages may be missing")
    ```
    """

    body: Any
    """Bytes, or the value that the topic's codec decoded."""
    missed: bool
    """Whether the subscription may have missed messages since its previous one."""


class AsyncSubscription:
    """The messages of a topic, from `AsyncTopic.subscribe`. Await it or enter it to start it.

    `async for` ends when the subscription or its client closes.

    ```python
    async with client.topic("news").subscribe() as messages:
        await client.topic("news").publish(b"hello")
        print((await messages.get(timeout=5)).body)
    ```
    """

    def __init__(self, channel: Channel, subscriber: Subscriber, loads: Loads | None) -> None:
        self._channel = channel
        self._subscriber = subscriber
        self._loads = loads
        self._taking = threading.RLock()
        self._started = False
        self._closed = False

    __reduce__ = refuse_pickling

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._subscriber.topic!r}>"

    async def _start(self) -> Self:
        if not self._started:
            self._started = True
            request = SubscribeRequest(subscriber=self._subscriber)
            result_of(await self._channel.request(request, True))
        elif not self._subscriber.client:  # The first attempt has failed, or is still under way.
            raise CoterieError(NOT_ACTIVE)
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self._start().__await__()

    async def get(self, block: bool = True, timeout: Duration | None = None) -> TopicMessage:
        """Return the next message. An outage does not end the wait.

        If the codec cannot decode a message, its error is raised and the message counts as missed.

        Raises:
            Empty: None arrived within `timeout` seconds, or none is buffered and not `block`.
            PermissionDenied: The user was removed.
            CoterieError: The subscription or its client is closed.
        """
        seconds = wait_of(block, timeout)
        deadline = None if seconds is None else self._channel.now() + seconds
        while (taken := self._take()) is None:
            if deadline is not None and self._channel.now() >= deadline:
                raise Empty(f"no message from {self._subscriber.topic!r} arrived in time")
            wait = WaitRequest(subscriber=self._subscriber, waits=True, deadline=deadline)
            result_of(await self._channel.request(wait, True))
        body, missed = taken
        try:
            return TopicMessage(body if self._loads is None else self._loads(body), missed)
        except BaseException:
            self._subscriber.lose_taken()
            raise

    async def get_nowait(self) -> TopicMessage:
        """Return the next buffered message, or raise `Empty`."""
        return await self.get(False)

    def _take(self) -> tuple[bytes, bool] | None:
        subscriber = self._subscriber
        client = client_id(self._channel)
        if self._channel.closed:
            raise CoterieError(CLOSED)
        if self._closed or not subscriber.client:
            raise CoterieError(NOT_ACTIVE)
        if client != subscriber.client:
            raise CoterieError(
                "the subscription ended with a fork or a close, or because the cluster was "
                "replaced or refused the keys; subscribe again"
            )
        with self._taking:
            taken = subscriber.take()
        if taken is None and subscriber.ended is not None:
            raise unexpected(subscriber.ended)
        return taken

    async def close(self) -> None:
        """End the subscription and drop its buffer. Idempotent, and never waits for the cluster."""
        self._close()

    def _close(self) -> None:
        if self._started and not self._closed:
            self._closed = True
            self._channel.submit_soon(UnsubscribeRequest(subscriber=self._subscriber))

    # Bound as a default, because Python may have cleared the module's names by then.
    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():
            with contextlib.suppress(AttributeError):  # `__init__` was interrupted
                self._close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TopicMessage:
        await self._start()
        try:
            return await self.get()
        except CoterieError:
            if self._closed or self._channel.closed:
                raise StopAsyncIteration from None
            raise

    async def __aenter__(self) -> Self:
        return await self._start()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._close()


class AsyncTopic(Named):
    """A topic, from `AsyncClient.topic`. See `Topic`.

    ```python
    await client.topic("news").publish(b"hello")
    ```
    """

    def __init__(self, channel: Channel, name: str, codec: Codec = None) -> None:
        check_name(name, "topic")
        self.name = name
        self._channel = channel
        self._encoder = encoder_of(codec)
        self._takes_bytes = codec is None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    async def publish(self, body: Any) -> int:
        """Send a message to the present subscribers, and return how many clients those are.

        Args:
            body: Bytes, or a value for the topic's codec. At most 1 MiB when encoded.

        Raises:
            TooLarge: The body exceeds its limit.
            Unavailable: The message was not published.
            Busy: The message was not published, because the topic is overloaded.
            Indeterminate: The message may have been published.
        """
        if self._takes_bytes and not isinstance(body, bytes | bytearray | memoryview):
            raise TypeError(
                f"a body must be bytes, not {type(body).__name__}; or give the topic codec='json'"
            )
        data = self._encoder.encode(body)
        if len(data) > BODY_BYTES_MAX:
            text = f"the body has {len(data)} bytes; the limit is {BODY_BYTES_MAX}"
            raise TooLarge(f"{text}. Store it elsewhere and send a reference")
        return expect(await self._channel.request(PublishRequest(topic=self.name, body=data)), int)

    @keywords_only("iterate over its result for the messages")
    def subscribe(
        self, *, max_length: int = MAX_LENGTH, max_bytes: int = MAX_BYTES
    ) -> AsyncSubscription:
        """Return a subscription, which is active once it is awaited or entered. See
        `Topic.subscribe` for the arguments."""
        subscriber = Subscriber(self.name, max_length, max_bytes)
        return AsyncSubscription(self._channel, subscriber, self._encoder.loads)


class Subscription(BlockingIterator[TopicMessage]):
    """The messages of a topic, from `Topic.subscribe`. Threads that share it share its messages.

    Iteration ends when the subscription or its client closes.

    ```python
    with client.topic("news").subscribe() as messages:
        client.topic("news").publish(b"hello")
        print(messages.get(timeout=5).body)
    ```
    """

    __reduce__ = refuse_pickling

    def __repr__(self) -> str:
        return repr(self._impl).replace("Async", "", 1)

    _start = blocking(AsyncSubscription._start)
    get = blocking(AsyncSubscription.get)
    get_nowait = blocking(AsyncSubscription.get_nowait)
    close = blocking(AsyncSubscription.close)

    def __enter__(self) -> Self:
        return self

    @guarded()
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


class Topic(Named):
    """A topic, from `Client.topic`. Each subscription gets a message at most once, and in the order
    in which its client published it. Nothing is stored.

    A client may subscribe to 20,000 topics per partition. A subscriber drops a resent message as
    long as it remembers the publisher, and it remembers the last 4,096 of each partition.

    ```python
    client.topic("news").publish(b"hello")
    ```
    """

    def __init__(self, channel: Channel, name: str, codec: Codec = None) -> None:
        self._impl = AsyncTopic(channel, name, codec)
        self._channel = channel
        self.name = name

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    publish = blocking(AsyncTopic.publish)

    @keywords_only("iterate over its result for the messages")
    def subscribe(
        self, *, max_length: int = MAX_LENGTH, max_bytes: int = MAX_BYTES
    ) -> Subscription:
        """Return a subscription to the messages that are published from now on.

        Args:
            max_length: Messages to buffer. Beyond that the oldest are dropped, and the next one
                that is read has `missed` set.
            max_bytes: The same limit for the size of their bodies. The newest is always kept.

        Raises:
            Unavailable: The cluster did not respond.
        """
        impl = self._impl.subscribe(max_length=max_length, max_bytes=max_bytes)
        subscription = Subscription(self._channel, impl)
        subscription._start()
        return subscription
