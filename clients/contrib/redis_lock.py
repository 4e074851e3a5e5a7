"""A coterie lock with the interface of redis-py's `Lock`, which django-redis users call.

Its errors are both coterie's and redis-py's, so that either kind of `except` catches them.
"""

from __future__ import annotations

import atexit
import logging
import math
import operator
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, Self

from redis import exceptions as redis

from ...bus.signals import reraise_if_from_signal
from ..errors import CoterieError, LockLost, Timeout
from ..locks.lock import Lock
from ..runtime.clock import now
from ..runtime.interrupts import guarded
from ..sync import Client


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
    """One acquisition. It ends once, by release or by expiry."""

    def __init__(self, lock: Lock, timeout: float | None) -> None:
        self.lock = lock
        self.token = lock.token
        self.changed = threading.Condition()
        self.ended = False
        self.released = False
        self.deadline = now() + (timeout or 0)
        if timeout:
            _expiring[self] = os.getpid()
            threading.Thread(target=self._expire, name="coterie-lock-expiry", daemon=True).start()

    def _expire(self) -> None:
        with self.changed, suppress(CoterieError):
            while not self.ended and (left := self.deadline - now()) > 0:
                self.changed.wait(min(left, threading.TIMEOUT_MAX))
            del _expiring[self]
            self.release()

    def ensure_held(self) -> None:
        with self.changed:
            if self.ended:
                raise Lost(f"lock {self.lock.name!r} expired; raise its timeout or omit it")
            with _redis_errors():
                self.lock.ensure_held()

    def release(self) -> None:
        with self.changed:
            try:
                self.ensure_held()
                with _redis_errors():
                    self.lock.release()
            finally:
                self.ended = True
                self.changed.notify()

    def abandon(self) -> None:
        """Finish a release that was interrupted at any point."""
        with self.changed:
            self.ended = self.released = True
            self.changed.notify()
        self.lock.release()


_expiring: dict[_Hold, int] = {}
"""The holds that have a timeout, each with its process."""


@atexit.register
def _warn_of_unexpired_locks() -> None:
    """On Redis such a lock outlives its process, which a cron job may rely on."""
    for hold, pid in _expiring.copy().items():
        if pid == os.getpid() and not hold.ended:
            logging.getLogger("coterie").warning(
                "The lock %r ends with this process, %.0f s before its timeout. To keep others out "
                "until then, use cache.add(name, 1, timeout) on a durable cache",
                hold.lock.name,
                hold.deadline - now(),
            )


class RedisStyleLock:
    """Held until it is released, `timeout` passes or the holder's session ends.

    ```python
    from django.core.cache import cache

    with cache.lock("report", timeout=60, blocking_timeout=5):
        write_report()
    ```
    """

    def __init__(
        self,
        client: Client,
        name: str,
        timeout: float | None,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
        guard: Callable[..., Any] = operator.call,
    ) -> None:
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout={timeout!r} must be positive, or None for no expiry")
        self.name = name
        self.timeout = timeout
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self._client = client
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
        began = now()
        try:
            # Without a deadline first, so that a failover does not make a free lock look taken.
            if not self._guard(lock.acquire, False):
                left_s = math.inf if wait is None else began + wait - now()
                if not blocking or left_s <= 0:
                    return False
                if not self._guard(lock.acquire, True, -1 if left_s == math.inf else left_s):
                    return False
            self._local.hold = _Hold(lock, self.timeout)
        except BaseException:
            if lock._is_owned():  # interrupted after the grant
                lock.release()
            raise
        return True

    @guarded(recover=lambda self: self._local.hold.abandon())
    def release(self) -> None:
        hold = self._hold()
        hold.released = True
        hold.release()

    def locked(self) -> bool:
        return bool(self._guard(self._client.lock(self.name).locked))

    def owned(self) -> bool:
        try:
            self._hold().ensure_held()
        except RuntimeError as error:
            reraise_if_from_signal(error)
            return False
        return True

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        hold = self._hold()
        with hold.changed:
            hold.ensure_held()
            hold.deadline = (now() if replace_ttl else hold.deadline) + additional_time
            hold.changed.notify()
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
