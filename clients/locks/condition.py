"""Cluster-wide condition variables.

A waiter joins the cluster's wait queue before it releases the lock, so it cannot miss a
notification.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import TracebackType
from typing import TypeVar

from ...protocols.coordination.messages import Notified, NotifyCondition, WaitCondition
from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ..arguments import (
    Duration,
    check_integer,
    check_name,
    refuse_awaitable,
    timeout_limit,
    to_seconds,
)
from ..callbacks import check_callback
from ..core.core import Call
from ..errors import CoterieError, Timeout, expect
from ..runtime.channel import Channel
from ..runtime.pickling import Named
from ..runtime.sync_api import blocking
from .grant import Grant
from .lock import AsyncLock

T = TypeVar("T")
ALL = 0
COUNT_MAX = 1_000_000


class AsyncCondition(Named):
    """A cluster-wide `asyncio.Condition`, from `AsyncClient.condition`.

    ```python
    changed = client.condition(client.lock("stock"))
    async with changed:
        await changed.wait_for(in_stock, timeout=30)
    ```
    """

    def __init__(self, channel: Channel, lock: AsyncLock, name: str | None) -> None:
        if not inspect.iscoroutinefunction(getattr(lock, "upgrade", None)):  # It may be wrapped.
            raise TypeError(f"{lock!r} is not a lock of an AsyncClient; pass client.lock(name)")
        self.name = lock.name if name is None else name
        check_name(self.name, "condition")
        self._channel = channel
        self._lock = lock

    async def acquire(self, blocking: bool = True, timeout: Duration = -1) -> bool:
        """Acquire the underlying lock. See `Lock.acquire`."""
        return await self._lock.acquire(blocking, timeout)

    async def release(self) -> None:
        """Release the underlying lock."""
        await self._lock.release()

    async def locked(self) -> bool:
        """Return whether any client holds the underlying lock."""
        return await self._lock.locked()

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Release the lock, wait for a notification, and reacquire the lock.

        Returns False if `timeout` seconds pass first. An expired session counts as a notification,
        so recheck your predicate. The lock is held again even when this raises, except after
        `Deadlock`, so no timeout limits the wait for it. Raises RuntimeError if it is not held.
        """
        self._check_owned("wait on")
        limit = timeout_limit(timeout)
        channel, lock = self._channel, self._lock
        call = Call("coordination", WaitCondition(self.name), channel.future(), True)
        call.queued = channel.future()
        try:
            channel.submit(call)
            await call.queued
            if call.completed:
                _was_notified(call.result)  # raises if the wait was refused
            state = await lock._release_save()
        except BaseException as error:
            if call.queued.done() or not isinstance(error, CoterieError):  # else never submitted
                channel.cancel(call)
            raise
        try:
            channel.set_deadline(call, None if limit == -1 else self._channel.driver.now() + limit)
            notified = _was_notified(await call.future)
        except BaseException as error:
            channel.cancel(call)
            await lock._acquire_restore(state, None if isinstance(error, Exception) else error)
            raise
        try:
            await lock._acquire_restore(state)
        except BaseException:
            channel.cancel(call)  # passes the notification on to another waiter
            raise
        return notified

    async def wait_for(self, predicate: Callable[[], T], timeout: Duration | None = None) -> T:
        """Wait up to `timeout` seconds for `predicate()` to be true. Return its last value.

        With an `AsyncClient`, `predicate` may be a coroutine function.
        """
        check_callback("a predicate", predicate, can_await=not self._channel.driver.is_sync)
        until = None if timeout is None else self._channel.driver.now() + to_seconds(timeout)
        result = await self._evaluate(predicate)
        while not result:
            left = None if until is None else until - self._channel.driver.now()
            if left is not None and left <= 0:
                break
            await self.wait(left)
            result = await self._evaluate(predicate)
        return result

    async def _evaluate(self, predicate: Callable[[], T]) -> T:
        """A coroutine that nobody awaits would count as true."""
        result = predicate()
        if inspect.iscoroutine(result):
            if self._channel.driver.is_sync:
                refuse_awaitable(result, "a predicate")
            result = await result
        return result

    async def notify(self, n: int = 1) -> None:
        """Wake up to `n` waiters. Raises RuntimeError if the lock is not held."""
        self._check_owned("notify on")
        if n > 0:
            await self._notify(check_integer("n", min(n, COUNT_MAX)))

    async def notify_all(self) -> None:
        """Wake all waiters. Raises RuntimeError if the lock is not held."""
        self._check_owned("notify on")
        await self._notify(ALL)

    async def __aenter__(self) -> Grant:
        return await self._lock.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._lock.__aexit__(kind, error, traceback)

    def _check_owned(self, what: str) -> None:
        if not self._lock._is_owned():
            raise RuntimeError(f"cannot {what} un-acquired lock")

    async def _notify(self, count: int) -> None:
        call = Call("coordination", NotifyCondition(self.name, count))
        expect(await self._channel.request(call), Notified)


def _was_notified(result: object) -> bool:
    if isinstance(result, Failure) and result.code is Code.SESSION_EXPIRED:
        return True
    try:
        expect(result, Notified)
    except Timeout:
        return False
    return True


class Condition:
    """A cluster-wide `threading.Condition`, from `Client.condition`.

    ```python
    changed = client.condition(client.lock("stock"))
    with changed:
        changed.wait_for(in_stock, timeout=30)
    ```
    """

    def __init__(self, impl: AsyncCondition) -> None:
        self.name = impl.name
        self._impl = impl

    acquire = blocking(AsyncCondition.acquire)
    release = blocking(AsyncCondition.release, releases=True)
    locked = blocking(AsyncCondition.locked)
    wait = blocking(AsyncCondition.wait)
    wait_for = blocking(AsyncCondition.wait_for)
    notify = blocking(AsyncCondition.notify)
    notify_all = blocking(AsyncCondition.notify_all)
    __enter__ = blocking(AsyncCondition.__aenter__)
    __exit__ = blocking(AsyncCondition.__aexit__, releases=True)
