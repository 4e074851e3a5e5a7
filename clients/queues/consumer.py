"""Queue iterators and consumers.

An iterator that ends releases its prefetched messages. Whatever a handler raises is reported and
counts against its message. Any other error stops the whole consumer, and `join` raises it. A
consumer does not wait for each ack (`acks.py`).
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from types import TracebackType
from typing import Any, TypeAlias, cast

from ..arguments import (
    Duration,
    check_integer,
    check_many,
    refuse_awaitable,
    wait_of,
)
from ..callbacks import check_callback
from ..core.queues.records import Receipt, Subscription, Unsubscribe
from ..errors import CLOSED, CoterieError, Empty
from ..runtime import uwsgi
from ..runtime.clock import now
from ..runtime.interrupts import guarded
from ..runtime.sync_api import blocking
from ..runtime.threads import report_in_thread, running_loop
from .acks import UnconfirmedAcks
from .inbox import Inbox
from .job_failures import describe_failed_job, report_failed_job
from .keeping import is_used_beyond_loop
from .message import HOW_TO_STOP, AsyncMessage, Message
from .requests import check_delay, make_receiver
from .time_limit import HandlerThread, TimeLimit

CONCURRENCY_MAX = 10_000
LOOPS_MAX = 10_000
"""Threads or tasks whose latest message an iterator remembers."""

RetryDelay: TypeAlias = Duration | Sequence[Duration] | None


class AsyncMessages:
    """An iterator over a queue. Several tasks may share it."""

    def __init__(self, inbox: Inbox, subscription: Subscription) -> None:
        self._inbox = inbox
        self._subscription = subscription
        channel = inbox.channel
        self._driver = channel.driver
        self._ends_after = channel.driver.reopenings + (1 if channel.closed else 0)
        """A handler may be busy from its client's close until after the client has reopened."""
        self._latest: dict[object, Receipt | None] = {}
        """The message in the variable of each thread or task that has begun a loop."""

    def __aiter__(self) -> AsyncMessages:
        if len(self._latest) >= LOOPS_MAX:
            self._latest.clear()
        if self._subscription.until_dropped:
            self._latest[self._inbox.caller()] = None
        return self

    async def __anext__(self) -> AsyncMessage:
        sub, driver = self._subscription, self._driver
        if driver.reopenings > self._ends_after:
            raise StopAsyncIteration
        messages: list[AsyncMessage]
        caller = self._inbox.caller() if self._latest else None
        previous, reference = self._latest.get(caller), None
        try:
            if previous is not None and not previous.settled:
                previous.skipped_at = min(previous.skipped_at, driver.now())
                reference = previous.is_used
                previous.is_used = partial(is_used_beyond_loop, reference)
            messages = await self._inbox.receive_next(sub, caller)
        except CoterieError as error:
            if type(error) is Empty or str(error) == CLOSED:
                raise StopAsyncIteration from None
            raise
        finally:
            if previous is not None and reference is not None:
                previous.is_used = reference
        if caller in self._latest:
            self._latest[caller] = messages[0]._lease.receipt
        return messages[0]

    async def get_many(self, n: int, timeout: Duration | None = None) -> list[AsyncMessage]:
        """Wait for a message, then return up to `n` (at most 1,000) that are ready.

        Raises `Empty` after `timeout` seconds, or once the iterator is closed.
        """
        sub = self._subscription
        receiver = make_receiver(
            sub.name, sub.defaults, n, wait_of(True, timeout), self._driver.now
        )
        receiver.subscription = sub
        messages: list[AsyncMessage] = await self._inbox.receive(receiver)
        return messages

    async def close(self) -> None:
        """End the iteration, release prefetched messages and wait for unconfirmed acks. Received
        messages stay leased."""
        self._end()
        await self._wait_for_acks()

    async def _wait_for_acks(self) -> None:
        channel = self._inbox.channel
        if channel.can_wait():
            await channel.driver.state(UnconfirmedAcks).wait(channel, self._subscription.name)

    def _release_if_late(self, message: AsyncMessage | Message) -> bool:
        """The process may freeze while a worker passes its message to another task or thread."""
        if self._driver.now() < message._lease.certain_until:
            return False
        message._release_nowait()
        return True

    def _check_open(self) -> None:
        """Raise if the client has been closed since before this iterator was made."""
        if self._inbox.channel.driver.reopenings < self._ends_after:
            raise CoterieError(CLOSED)

    def _end(self) -> None:
        sub = self._subscription
        sub.ended = True  # set here too, because the loop may not have started
        self._inbox.channel.submit_soon(
            Unsubscribe(key=sub.name, defaults=sub.defaults, subscription=sub)
        )

    # Bound as a default, because Python may have cleared the module's names by then.
    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():
            return
        sub = getattr(self, "_subscription", None)  # missing if __init__ was interrupted
        if sub is not None and sub.stream is not None and not sub.ended:
            self._end()


class Messages:
    """An iterator over a queue. Several threads may share it."""

    def __init__(self, impl: AsyncMessages) -> None:
        self._impl = impl

    def __iter__(self) -> Messages:
        self._impl.__aiter__()
        return self

    _next: Callable[..., Any] = blocking(AsyncMessages.__anext__)
    _get_many = blocking(AsyncMessages.get_many)
    _wait_for_acks = blocking(AsyncMessages._wait_for_acks)
    close = blocking(AsyncMessages.close)

    def get_many(self, n: int, timeout: Duration | None = None) -> list[Message]:
        """Wait for a message, then return up to `n` (at most 1,000) that are ready.

        Raises `Empty` after `timeout` seconds, or once the iterator is closed.
        """
        return self._get_many(n, timeout)  # type: ignore[return-value]

    def __next__(self) -> Message:
        try:
            message: Message = self._next()
        except StopAsyncIteration:
            raise StopIteration from None
        return message


class AsyncConsumer:
    """Runs a handler for each message, from `AsyncQueue.consume`.

    Handler errors go to the loop's exception handler. Leaving `async with` calls `stop` and `join`.

    ```python
    consumer = client.queue("jobs").consume(handle, concurrency=4)
    await consumer.join()  # until `stop`, or until the client closes
    ```
    """

    def __init__(
        self,
        messages: AsyncMessages,
        handler: Callable[[AsyncMessage], Any],
        concurrency: int,
        time_limit: Duration | None = None,
        retry_delay: RetryDelay = None,
    ) -> None:
        _check(concurrency)
        self._retry_delays = _delays_of(retry_delay)
        check_callback("a handler", handler, "message", can_await=True)
        if (loop := running_loop()) is None:
            raise RuntimeError(
                "a consumer of an AsyncClient needs a running event loop; start it in a coroutine, "
                "such as the application's lifespan, or use Client"
            )
        self.handler = handler
        self._messages = messages
        messages._subscription.starts_directly = True
        messages._subscription.on_cancelled = self._cancel_jobs
        self._loop = loop
        self._limit = None if time_limit is None else TimeLimit(time_limit, concurrency, loop.time)
        self._error: BaseException | None = None
        self._is_stopped = False
        self._working = concurrency
        self._tasks = [loop.create_task(self._work()) for _ in range(concurrency)]
        for task in self._tasks:
            task.add_done_callback(self._on_worker_done)

    def __call__(self, message: AsyncMessage) -> Any:
        """Call the handler."""
        return self.handler(message)

    async def stop(self) -> None:
        """Stop receiving and release prefetched messages. Running handlers finish."""
        self._is_stopped = True
        self._messages._end()

    async def join(self) -> None:
        """Wait until the consumer has stopped, its handlers have finished and their acks are
        confirmed. Raises the error that ended it, or RuntimeError if called from a handler."""
        message = self._messages._inbox.handled_message()
        if message is not None and message._worker in self._tasks:
            raise RuntimeError("a handler cannot wait for itself; let another task join")
        await asyncio.wait(self._tasks)
        if self._error is not None:
            raise self._error
        if not self._is_stopped and any(map(_was_interrupted, self._tasks)):
            raise CoterieError("the consumer was cancelled or interrupted; end it with stop()")

    async def __aenter__(self) -> AsyncConsumer:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.stop()
        try:
            await self.join()
        except CoterieError as failure:
            _raise_or_note(failure, error)

    def _on_worker_done(self, task: asyncio.Task[None]) -> None:
        if not self._messages._subscription.ended and _was_interrupted(task):
            self._messages._end()
        self._working -= 1
        if not self._working:
            self._messages._subscription.on_cancelled = None

    def _cancel_jobs(self) -> None:
        for job, message in self._messages._inbox.handling.items():
            is_running = isinstance(job, asyncio.Task) and not job.cancelling()
            if is_running and message.cancelled and not message._lease.receipt.settled:
                cast(asyncio.Task[Any], job).cancel()

    async def _work(self) -> None:
        try:
            self._messages._check_open()
            await self._take()
        except Exception as error:
            self._messages._end()
            if self._error is None:
                self._error = error
                self._report(f"the consumer of {self._messages._subscription.name!r} ended", error)
        await self._messages._wait_for_acks()

    async def _take(self) -> None:
        """Run each job in a task of its own, so that cancelling that task, even after the job,
        reaches neither the worker nor another job."""
        worker, limit = asyncio.current_task(), self._limit
        assert worker is not None
        while (message := await anext(self._messages, None)) is not None:
            message._worker, message._retry_delays = worker, self._retry_delays
            try:
                job = self._loop.create_task(self._handle(message))
                failure = await (job if limit is None else self._supervise(job, message, limit))
            except BaseException as error:  # The job may not have begun.
                await message.__aexit__(type(error), error, error.__traceback__)
                if not isinstance(error, Exception | asyncio.CancelledError):
                    raise
                failure = error
            if failure is not None:
                if message._is_interrupt(failure):
                    raise failure
                hint = f" ({HOW_TO_STOP})" if isinstance(failure, SystemExit) else ""
                if not (isinstance(failure, asyncio.CancelledError) and message.cancelled):
                    self._report(describe_failed_job(message) + hint, failure)
            if worker.cancelling():  # The handler has swallowed the cancellation.
                raise asyncio.CancelledError
            if limit is not None:
                limit.check_abandoned()

    async def _supervise(
        self, job: asyncio.Task[BaseException | None], message: AsyncMessage, limit: TimeLimit
    ) -> BaseException | None:
        """Await a job until its time limit. The time that it takes to settle does not count."""

        def is_running() -> bool:
            return limit.is_running(message) and not job.done()

        try:
            # The job calls its handler in its first step, and so during this wait.
            await asyncio.wait([job], timeout=limit.remaining(message))
            if is_running() and (remaining := limit.remaining(message)) > 0:
                await asyncio.wait([job], timeout=remaining)
        except asyncio.CancelledError:
            if is_running():
                await limit.cancel(job)
                raise
            job.cancel()
        if not is_running():
            return await job
        await message._fail_after(limit.cancel(job), error := limit.error())
        return error

    async def _handle(self, message: AsyncMessage) -> BaseException | None:
        """Return the handler's error. A task that raised SystemExit would stop the loop.

        Settle the message here, because the handler may have woken a task that closes the client.
        """
        if self._messages._release_if_late(message):
            return None
        inbox = self._messages._inbox
        caller = inbox.begin_handler(message)
        failure = None
        try:
            async with message:
                if self._limit is not None:
                    self._limit.begin(message)
                try:
                    result = self.handler(message)
                    if inspect.isawaitable(result):
                        await result
                except Exception as error:
                    failure = error
                    raise
                finally:
                    if self._limit is not None:
                        self._limit.end(message)
                if isinstance(caller, asyncio.Task) and caller.cancelling():
                    await asyncio.sleep(0)  # raises a cancellation that is still pending
                if message._lease.receipt.refusal is not None:
                    await message._refuse_as_noted()
                elif not message._lease.receipt.settled:
                    await message._ack_in_background()
        except asyncio.CancelledError as error:  # perhaps only while the failure was reported
            return error if failure is None else failure
        except BaseException as error:
            return error
        finally:
            del inbox.handling[caller]
        return None

    def _report(self, text: str, error: BaseException) -> None:
        self._loop.call_exception_handler({"message": text, "exception": error})


_unguarded_ack = blocking(AsyncMessage.ack)
_unguarded = vars(Message)
"""No signal interrupts a worker thread, and the guards would cost it a tenth of its rate. This view
also has the methods that tracing installs later."""


class Consumer:
    """Runs a handler for each message, from `Queue.consume`.

    Handler errors go to stderr, or to the program's own `threading.excepthook`. With an
    `AsyncClient`, they go to the loop's exception handler. Leaving `with` calls `stop` and `join`.

    A consumer waits through an outage. If receiving fails for another reason, such as
    `PermissionDenied`, it ends.

    ```python
    consumer = client.queue("jobs").consume(handle, concurrency=4)
    consumer.join()  # until `stop`, or until the client closes
    ```
    """

    def __init__(
        self,
        messages: AsyncMessages,
        handler: Callable[[Message], Any],
        concurrency: int,
        time_limit: Duration | None = None,
        retry_delay: RetryDelay = None,
    ) -> None:
        _check(concurrency)
        self._limit = None if time_limit is None else TimeLimit(time_limit, concurrency, now)
        self._retry_delays = _delays_of(retry_delay)
        check_callback("a handler", handler, "message", can_await=False)
        messages._check_open()
        self.handler = handler
        self._messages = messages
        self._error: BaseException | None = None
        messages._subscription.starts_directly = True
        uwsgi.on_connect(messages._inbox.channel.driver.closer)
        self._pid = os.getpid()
        # Not Thread.join: before Python 3.13, interrupting it marks a running thread as ended.
        self._ended = [threading.Event() for _ in range(concurrency)]
        self._threads = [
            threading.Thread(None, self._run, f"coterie-worker-{number}", (ended,), daemon=True)
            for number, ended in enumerate(self._ended)
        ]
        for thread in self._threads:
            thread.start()

    def __call__(self, message: Message) -> Any:
        """Call the handler."""
        return self.handler(message)

    def stop(self) -> None:
        """Stop receiving and release prefetched messages. Running handlers finish."""
        self._messages._end()

    def join(self) -> None:
        """Wait until the consumer has stopped, its handlers have finished and their acks are
        confirmed. Raises the error that ended it, or RuntimeError if called from a handler."""
        if self._is_own_thread():
            raise RuntimeError("a handler cannot wait for itself; let another thread join")
        if os.getpid() != self._pid:
            return  # the workers stayed in the parent
        self._wait()
        if self._error is not None:
            raise self._error

    def _is_own_thread(self) -> bool:
        message = self._messages._inbox.handled_message()
        return (message._worker if message else threading.current_thread()) in self._threads

    def _wait(self) -> None:
        before_close = self._messages._inbox.channel.driver.before_close
        before_close.pop(self._finish, None)
        stopping = self._messages._subscription.ended
        try:
            for ended in self._ended:
                ended.wait()
        except KeyboardInterrupt:
            if not stopping:  # a second Ctrl-C leaves at once
                before_close[self._finish] = None
            raise

    def _finish(self) -> None:
        self.stop()
        if not self._is_own_thread():
            self._wait()

    def __enter__(self) -> Consumer:
        return self

    @guarded(recover=lambda consumer: consumer.stop())
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()
        try:
            self.join()
        except CoterieError as failure:
            _raise_or_note(failure, error)

    def _run(self, ended: threading.Event) -> None:
        messages = Messages(self._messages)
        try:
            if self._limit is None:
                self._work(messages, None)
            else:
                self._work_within(messages, self._limit)
        except BaseException as error:
            self.stop()
            if self._error is None:
                self._error = error
                report_in_thread(error)
        finally:
            try:
                messages._wait_for_acks()
            finally:
                ended.set()

    def _work_within(self, messages: Messages, limit: TimeLimit) -> None:
        while not self._messages._subscription.ended:  # An exiting interpreter starts no thread.
            with closing(HandlerThread(limit)) as thread:
                self._work(messages, thread)
            if not thread.is_abandoned:
                return
            limit.check_abandoned()

    def _work(self, messages: Messages, thread: HandlerThread | None) -> None:
        worker = threading.current_thread()
        while (message := next(messages, None)) is not None:
            message._worker, message._retry_delays = worker, self._retry_delays
            try:
                self._process(message, thread)
            except Exception as error:
                report_failed_job(message, error)
                if thread is not None and thread.is_abandoned:
                    return

    def _process(self, message: Message, thread: HandlerThread | None) -> None:
        """Run the handler as if inside `with message`."""
        _unguarded["__enter__"](message)
        try:
            if thread is None:
                self._handle(message)
            else:
                thread.run(self._handle, message)
            if not message._lease.receipt.settled:
                _unguarded_ack(message, wait=False)
        except BaseException as error:
            _unguarded["__exit__"](message, type(error), error, error.__traceback__)
            raise
        _unguarded["__exit__"](message, None, None, None)

    def _handle(self, message: Message) -> None:
        """Treat SystemExit as a failure, or one message would end each worker in turn."""
        if self._limit is not None and self._messages._release_if_late(message):
            return
        inbox = self._messages._inbox
        caller = inbox.begin_handler(message)
        if self._limit is not None:
            self._limit.begin(message)
        try:
            result = self.handler(message)
        except Exception:
            raise
        except BaseException as error:
            raise RuntimeError(f"the handler wanted to exit: {error!r} ({HOW_TO_STOP})") from error
        finally:
            if self._limit is not None:
                self._limit.end(message)
            del inbox.handling[caller]
        if result is not None:
            refuse_awaitable(result, "a handler")


def _was_interrupted(worker: asyncio.Task[None]) -> bool:
    return worker.cancelled() or worker.exception() is not None


def _raise_or_note(failure: CoterieError, body_error: BaseException | None) -> None:
    """The error of a `with` block's body wins."""
    if body_error is None:
        raise failure
    if body_error is not failure:
        body_error.add_note(f"{type(failure).__name__}: {failure}")


def _delays_of(given: RetryDelay) -> list[float]:
    if given is None:
        return []
    if isinstance(given, str) or not isinstance(given, Sequence):
        return [check_delay("retry_delay", given)]
    check_many("retry_delay", "durations", given)
    if not given:
        raise ValueError("retry_delay needs at least one delay; max_deliveries limits the retries")
    return [check_delay("retry_delay", delay) for delay in given]


def _check(concurrency: int) -> None:
    if not 1 <= check_integer("concurrency", concurrency) <= CONCURRENCY_MAX:
        raise ValueError(f"concurrency must be from 1 to {CONCURRENCY_MAX}, not {concurrency!r}")
