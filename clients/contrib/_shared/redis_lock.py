"""A coterie lock with the interface of redis-py's `Lock`, which django-redis users call.

Its errors are both coterie's and redis-py's, so that either kind of `except` catches them.
"""

from __future__ import annotations

import math
import operator
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, Self

from redis import exceptions as redis

from ....bus.signals import reraise_if_from_signal
from ....protocols.lock.messages import (
    TIMEOUT_MAX_US,
    Inspect,
    LockStates,
    LockTimeoutSet,
    Released,
    ReleaseTimed,
    SetLockTimeout,
)
from ....protocols.plugin import Message
from ...core.records import Call
from ...errors import CoterieError, LockLost, Timeout, expect
from ...locks.lock import Lock
from ...runtime.clock import now
from ...runtime.interrupts import guarded
from ...runtime.sync_api import blocking
from ...sync import Client
from .migration.lock_expiry import LockExpiry


class NotAcquired(Timeout, redis.LockError):
    """`with` did not get the lock in time."""

    __init__ = Timeout.__init__


class NotHeld(redis.LockError, RuntimeError):
    """The lock was not acquired, or was already released."""


class Lost(LockLost, redis.LockNotOwnedError):
    """The lock expired, or its session ended."""


@contextmanager
def _redis_errors() -> Iterator[None]:
    try:
        yield
    except LockLost as error:
        raise Lost(str(error)) from error


class _Hold:
    """One acquisition without a timeout. It ends by release, or with its session."""

    def __init__(self, lock: Lock) -> None:
        self.lock = lock
        self.token = lock.token
        self.released = False

    def ensure_held(self) -> None:
        with _redis_errors():
            self.lock.ensure_held()

    def extend(self, seconds: float, replace: bool) -> None:
        self.ensure_held()

    def release(self) -> None:
        self.ensure_held()
        with _redis_errors():
            self.lock.release()

    def abandon(self) -> None:
        """Finish a release that was interrupted at any point."""
        self.released = True
        with suppress(CoterieError, RuntimeError):
            self.lock.release()


class _TimedHold(_Hold):
    """One acquisition that ends by release or at its deadline, whatever happens to its session.

    The cluster keeps the timeout in the lock. Only the token names the grant from then on.
    """

    def __init__(self, lock: Lock, guard: Callable[..., Any]) -> None:
        super().__init__(lock)
        self._channel = lock._impl._channel
        self._guard = guard
        self._deadline = math.inf
        """The cluster's deadline is no earlier."""
        self._extending = threading.Lock()

    def start(self, timeout: float) -> None:
        self.extend(timeout, replace=True)
        self.lock._impl._drop(self.lock._impl._current())

    def _expired(self) -> Lost:
        return Lost(
            f"lock {self.lock.name!r} expired, or was released by force; "
            "raise its timeout or omit it"
        )

    def ensure_held(self) -> None:
        if now() < self._deadline:
            states = self._guard(self._request, Inspect(self.lock.name), LockStates)
            if any(state.token == self.token for state in states.locks):
                return
        raise self._expired()

    def extend(self, seconds: float, replace: bool) -> None:
        with self._extending:
            if (began := now()) >= self._deadline:
                raise self._expired()
            left_s = seconds if replace else self._deadline - began + seconds
            left_us = math.ceil(max(0, min(left_s * 1e6, TIMEOUT_MAX_US)))
            deadline = began + left_us / 1e6
            self._deadline = min(self._deadline, deadline)  # A failed call may have its effect.
            operation = SetLockTimeout(self.lock.name, self.token, left_us)
            self._guard(self._request, operation, LockTimeoutSet)
            self._deadline = deadline

    def release(self) -> None:
        """It has no guard: in an outage, the client must get the release in order to retry it."""
        is_in_time = now() < self._deadline
        self._request(ReleaseTimed(self.lock.name, self.token), Released)
        if not is_in_time:
            raise self._expired()

    def abandon(self) -> None:
        super().abandon()
        self._channel.submit_soon(Call("lock", ReleaseTimed(self.lock.name, self.token)))

    async def _call(self, operation: Message, kind: type[Message]) -> Any:
        call = Call("lock", operation)
        try:
            return expect(await self._channel.request(call), kind)
        except LockLost as error:
            raise self._expired() from error
        except BaseException:
            if kind is LockTimeoutSet:  # A retry could undo a later extension.
                self._channel.cancel(call)
            raise

    _impl = property(lambda self: self)  # for `blocking`
    _request = blocking(_call)


class RedisStyleLock:
    """Held until it is released or `timeout` passes. Without a timeout, it ends with its session.

    ```python
    from django.core.cache import cache

    with cache.lock("report", timeout=60, blocking_timeout=5):
        write_report()
    ```
    """

    def __init__(
        self,
        client: Client,
        expiry: LockExpiry,
        timeout: float | None,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
        guard: Callable[..., Any] = operator.call,
    ) -> None:
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout={timeout!r} must be positive, or None for no expiry")
        self.name = expiry.name
        self.timeout = timeout
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self._client = client
        self._expiry = expiry
        self._guard = guard
        self._local: Any = threading.local() if thread_local else SimpleNamespace()

    def _hold(self) -> _Hold:
        hold: _Hold | None = getattr(self._local, "hold", None)
        if hold is None or hold.released:
            raise NotHeld(f"lock {self.name!r} is not held; acquire it first")
        return hold

    @property
    def token(self) -> int:
        """The fencing token."""
        return self._hold().token

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
    ) -> bool:
        """Take the lock. `sleep` is unused, but a bool in its place means `blocking`."""
        if isinstance(sleep, bool):  # the order of threading.Lock and of older redis-py
            if blocking_timeout is None and not isinstance(blocking, bool):
                blocking_timeout = blocking
            blocking = sleep
        blocking = self.blocking if blocking is None else blocking
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        lock = self._client.lock(self.name)
        lock._impl._fails_in_outage = True
        deadline = now() + ((math.inf if wait is None else wait) if blocking else 0)
        hold: _Hold | None = None
        try:
            # Without a deadline first, so that a failover does not make a free lock look taken.
            if not self._guard(lock.acquire, False):
                if (left_s := deadline - now()) <= 0:
                    return False
                if not self._guard(lock.acquire, True, -1 if left_s == math.inf else left_s):
                    return False
            if not self._expiry.wait(deadline):
                lock.release()
                return False
            if self.timeout:
                hold = _TimedHold(lock, self._guard)
                hold.start(self.timeout)
            else:
                hold = _Hold(lock)
                hold.ensure_held()  # Its session may have ended during that wait.
            self._local.hold = hold
        except BaseException:
            if hold is not None:
                hold.abandon()
            elif lock._is_owned():  # It failed or was interrupted after the grant.
                with suppress(CoterieError):
                    lock.release()
            raise
        return True

    @guarded(recover=lambda self: self._local.hold.abandon())
    def release(self) -> None:
        hold = self._hold()
        hold.released = True
        hold.release()

    def locked(self) -> bool:
        return bool(self._guard(self._client.lock(self.name).locked)) or self._expiry.is_pending()

    def owned(self) -> bool:
        try:
            self._hold().ensure_held()
        except RuntimeError as error:
            reraise_if_from_signal(error)
            return False
        return True

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        self._hold().extend(additional_time, replace_ttl)
        return True

    def reacquire(self) -> bool:
        return self.extend(self.timeout or 0, replace_ttl=True)

    def __enter__(self) -> Self:
        if not self.acquire():
            raise NotAcquired(
                f"lock {self.name!r} was not acquired in time; see 'coterie locks ls'"
            )
        return self

    @guarded(recover=lambda self: self._local.hold.abandon())
    def __exit__(self, *error: object) -> None:
        self.release()
