"""Messages by credit: iterations, and consumers that call a handler.

The law: whoever leaves gives back what it did not take. A handler's failure is told, its message
is delivered again later; it ends neither the consumer nor another's message.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any

from ..arguments import refuse_awaitable
from ..errors import CoterieError
from ..runtime.faces import awaited, waited
from .core.records import Receiver, Subscription, Unsubscribe
from .message import AsyncMessage, Message, is_cancelled
from .requests import Asking, message_got, nothing_left

if TYPE_CHECKING:
    from .queue import AsyncQueue, Queue

CONCURRENCY_MAX = 10_000


class Taking:
    """What both kinds of iteration share."""

    def __init__(self, queue: Asking[Any], tap: Subscription) -> None:
        self._queue = queue
        self._tap = tap

    def _end(self) -> None:
        raise NotImplementedError

    def _ending(self) -> Unsubscribe:
        tap = self._tap
        tap.ended = True  # here, too: the loop that is to hear of it may not have begun
        return Unsubscribe(key=tap.name, defaults=tap.defaults, subscription=tap)

    def __del__(self) -> None:
        tap = getattr(self, "_tap", None)  # not there if a signal's handler raised in `__init__`
        if tap is not None and tap.stream is not None and not tap.ended:
            self._end()


def next_message(self: Any) -> Receiver:
    """The next message, once there is one."""
    tap = self._tap
    return Receiver(key=tap.name, defaults=tap.defaults, subscription=tap, waits=True)


def message_taken(self: Any, hand: Receiver, result: Any) -> Any:
    """The message that came."""
    return message_got(self._queue, hand, result)


class AsyncMessages(Taking):
    """One iteration over a queue, for tasks. Several of them may take from it."""

    def __init__(self, queue: AsyncQueue, tap: Subscription) -> None:
        super().__init__(queue, tap)
        self._driver = queue._driver

    def __aiter__(self) -> AsyncMessages:
        return self

    async def __anext__(self) -> AsyncMessage:
        try:
            message: AsyncMessage = await self._next()
        except CoterieError as error:
            if nothing_left(error):
                raise StopAsyncIteration from None
            raise
        return message

    _next = awaited(next_message, message_taken)

    def _end(self) -> None:
        self._driver.submit_soon(self._ending())


class Messages(Taking):
    """One iteration over a queue, for threads. Several of them may take from it."""

    def __init__(self, queue: Queue, tap: Subscription) -> None:
        super().__init__(queue, tap)
        self._channel = queue._channel

    def __iter__(self) -> Messages:
        return self

    def __next__(self) -> Message:
        try:
            return self._next()  # type: ignore[no-any-return]
        except CoterieError as error:
            if nothing_left(error):
                raise StopIteration from None
            raise

    _next = waited(next_message, message_taken)

    def _end(self) -> None:
        self._channel.submit_soon(self._ending())


class AsyncConsumer:
    """Calls a handler with messages, made by `AsyncQueue.consume`; `async with` stops it at the end
    and waits for the handlers under way."""

    def __init__(
        self,
        queue: AsyncQueue,
        handler: Callable[[AsyncMessage], Any],
        concurrency: int,
        auto_extend: bool,
    ) -> None:
        _check(concurrency)
        self.handler = handler
        self._messages = AsyncMessages(queue, Subscription(queue.name, queue._wish, auto_extend))
        self._loop = loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._work()) for _ in range(concurrency)]

    def __call__(self, message: AsyncMessage) -> Any:
        """Call the handler."""
        return self.handler(message)

    async def stop(self) -> None:
        """Take no more messages; what was fetched ahead goes back. Handlers go on to their end."""
        self._messages._end()

    async def join(self) -> None:
        """Wait until no handler is at work any more. Raises RuntimeError in a handler."""
        if asyncio.current_task() in self._tasks:
            raise RuntimeError("a handler cannot wait for itself; let another task join")
        await asyncio.wait(self._tasks)

    async def __aenter__(self) -> AsyncConsumer:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.stop()
        await self.join()

    async def _work(self) -> None:
        try:
            await self._take()
        except CoterieError as error:
            self._loop.call_exception_handler(
                {"message": f"{self._messages!r} ended", "exception": error}
            )

    async def _take(self) -> None:
        async for message in self._messages:
            try:
                async with message:
                    result = self.handler(message)
                    if inspect.isawaitable(result):
                        await result
            except (KeyboardInterrupt, SystemExit):
                raise
            except BaseException as error:
                if is_cancelled(error):
                    raise
                self._loop.call_exception_handler(
                    {"message": f"a handler of {message!r} failed", "exception": error}
                )


class Consumer:
    """Calls a handler with messages on worker threads, made by `Queue.consume`; `with` stops it at
    the end and waits for the handlers under way."""

    def __init__(
        self,
        queue: Queue,
        handler: Callable[[Message], Any],
        concurrency: int,
        auto_extend: bool,
    ) -> None:
        _check(concurrency)
        self.handler = handler
        self._messages = Messages(queue, Subscription(queue.name, queue._wish, auto_extend))
        self._threads = [
            threading.Thread(target=self._work, name=f"coterie-worker-{number}", daemon=True)
            for number in range(concurrency)
        ]
        for thread in self._threads:
            thread.start()

    def __call__(self, message: Message) -> Any:
        """Call the handler."""
        return self.handler(message)

    def stop(self) -> None:
        """Take no more messages; what was fetched ahead goes back. Handlers go on to their end."""
        self._messages._end()

    def join(self) -> None:
        """Wait until no handler is at work any more. Raises RuntimeError in a handler."""
        if threading.current_thread() in self._threads:
            raise RuntimeError("a handler cannot wait for itself; let another thread join")
        for thread in self._threads:
            thread.join()

    def __enter__(self) -> Consumer:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()
        self.join()

    def _work(self) -> None:
        for message in self._messages:
            try:
                with message:
                    self._handle(message)
            except Exception as error:
                details = (type(error), error, error.__traceback__, threading.current_thread())
                threading.excepthook(threading.ExceptHookArgs(details))

    def _handle(self, message: Message) -> None:
        """Call the handler. To exit is to fail: else it would end a worker, and then the next."""
        try:
            result = self.handler(message)
        except Exception:
            raise
        except BaseException as error:
            raise RuntimeError(f"the handler wanted to exit: {error!r}") from error
        refuse_awaitable(result, "a handler")


def _check(concurrency: int) -> None:
    if not 1 <= concurrency <= CONCURRENCY_MAX:
        raise ValueError(f"concurrency must be from 1 to {CONCURRENCY_MAX}, not {concurrency!r}")
