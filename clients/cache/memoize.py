"""Memoization with one computation per key in the whole cluster.

On a miss, callers in one process share a flight, and processes take a cluster lock on the key; both
then read again. An exception reaches everyone in the flight and is not cached. If the computing
caller is cancelled or dies, the next one takes over. A caller that holds locks skips the flight and
waits on the cluster lock, so that deadlock detection sees it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Protocol

from ..codecs import PLAIN, Encoder, key, msgpack_encoder
from ..errors import Deadlock, LockLost
from ..locks.lock import AsyncLock, Lock
from ..runtime.channel import Channel
from ..runtime.grant import Grant

ABSENT = object()
LOCK_PREFIX = "coterie.memoize/"


class Store(Protocol):
    """What a memoizer needs from `Cache` or `AsyncCache`."""

    name: str

    def get(self, key: str, default: Any) -> Any: ...
    def _get_latest(self, key: str, default: Any) -> Any: ...
    def set(self, key: str, value: Any, *, ttl: float | None) -> Any: ...


class ResultCodec:
    """Encodes results with the cache's codec, or with MessagePack if it has none."""

    def __init__(self, encoder: Encoder) -> None:
        self._fallback = None if encoder.loads is not None else msgpack_encoder()
        self._encoder = self._fallback or encoder

    def encode(self, result: Any) -> tuple[Any, Any]:
        """Return the value to store and its decoded copy, so that a miss returns what a hit
        will."""
        data = self._encoder.dumps(result)
        assert self._encoder.loads is not None
        return (result if self._fallback is None else data), self._encoder.loads(data)

    def decode(self, value: Any) -> Any:
        if self._fallback is None or value is ABSENT:
            return value
        assert self._fallback.loads is not None
        return self._fallback.loads(value)


def name_of(function: Callable[..., Any]) -> str:
    """Identify a function across processes by its name and the plain values now in its closure.
    Raises TypeError for a lambda."""
    name = f"{function.__module__}.{function.__qualname__}"
    if name.endswith("<lambda>"):
        raise TypeError("cannot memoize a lambda: results are keyed by function name; use def")
    closed: list[tuple[str, Any]] = []
    layer: Any = function
    while layer is not None:  # include functions wrapped by decorators
        names = layer.__code__.co_freevars if hasattr(layer, "__code__") else ()
        for variable, cell in zip(names, getattr(layer, "__closure__", None) or (), strict=False):
            with contextlib.suppress(ValueError):  # empty cell
                value = cell.cell_contents
                if value is None or type(value) in (bool, *PLAIN):
                    closed.append((variable, value))
        layer = getattr(layer, "__wrapped__", None)
    return name + key(*closed) if closed else name


def key_of(function: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """Return a call's cache key. Raises TypeError for unsupported arguments."""
    called = f"{function}{key(*args, **kwargs)}"
    if len(called.encode("utf-8", "backslashreplace")) <= 255 and called.isprintable():
        return called
    return key(called)


def holds_application_locks(held_locks: list[Grant]) -> bool:
    """Whether the caller holds application locks. A deadlock victim loses them and must be told."""
    return any(not grant.name.startswith(LOCK_PREFIX) for grant in held_locks)


def lock_name(cache: str, name: str) -> str:
    """Name the lock that guards a key's computation, avoiding application names."""
    digest = blake2b(f"{cache}\0{name}".encode(), digest_size=20).hexdigest()
    return LOCK_PREFIX + digest


class AsyncMemoizer:
    """Memoizes for tasks."""

    def __init__(self, cache: Store, encoder: Encoder, channel: Channel) -> None:
        self._cache = cache
        self._codec = ResultCodec(encoder)
        self._channel = channel
        self._flights: dict[str, asyncio.Future[Any]] = {}

    def wrapped(self, function: Callable[..., Any], ttl: float | None) -> Callable[..., Any]:
        """`function` may be a coroutine function or a plain one."""
        called = name_of(function)

        @functools.wraps(function)
        async def call(*args: Any, **kwargs: Any) -> Any:
            name = key_of(called, args, kwargs)
            while True:
                found = self._codec.decode(await self._cache.get(name, ABSENT))
                if found is not ABSENT:
                    return found
                flight = self._flights.get(name)
                if flight is None:
                    break
                if self._channel.held_locks():  # the flight may need a lock that this task holds
                    return await self._compute(name, ttl, function, args, kwargs)
                await asyncio.wait([flight])
                if not flight.cancelled() and (error := flight.exception()) is not None:
                    raise error
            flight = self._flights[name] = asyncio.get_running_loop().create_future()
            flight.add_done_callback(_retrieve_exception)
            try:
                result = await self._compute(name, ttl, function, args, kwargs)
                flight.set_result(None)
                return result
            except Exception as error:
                flight.set_exception(error)
                raise
            except BaseException:
                flight.cancel()  # the next waiter computes
                raise
            finally:
                del self._flights[name]

        return call

    async def _compute(
        self,
        name: str,
        ttl: float | None,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        async def compute() -> Any:
            result = function(*args, **kwargs)
            if inspect.isawaitable(result):
                result = await result
            written, returned = self._codec.encode(result)
            await self._cache.set(name, written, ttl=ttl)
            return returned

        must_raise, found = holds_application_locks(self._channel.held_locks()), ABSENT
        try:
            async with AsyncLock(self._channel, lock_name(self._cache.name, name)):
                found = self._codec.decode(await self._cache._get_latest(name, ABSENT))
                must_raise = True
                if found is ABSENT:
                    found = await compute()
        except Deadlock:
            if must_raise:
                raise
            return await compute()  # mutual recursion: compute without the lock
        except LockLost:
            if found is ABSENT:
                raise
        return found


def _retrieve_exception(flight: asyncio.Future[Any]) -> None:
    """Suppress asyncio's warning about an exception that no waiter retrieved."""
    if not flight.cancelled():
        flight.exception()


class Flight:
    """A computation that threads of this process share."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.error: Exception | None = None


class Memoizer:
    """Memoizes for threads."""

    def __init__(self, cache: Store, encoder: Encoder, channel: Channel) -> None:
        self._cache = cache
        self._codec = ResultCodec(encoder)
        self._channel = channel
        self._flights: dict[str, Flight] = {}

    def wrapped(self, function: Callable[..., Any], ttl: float | None) -> Callable[..., Any]:
        called = name_of(function)

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            name = key_of(called, args, kwargs)
            mine = Flight()
            try:
                while True:
                    found = self._codec.decode(self._cache.get(name, ABSENT))
                    if found is not ABSENT:
                        return found
                    flight = self._flights.setdefault(name, mine)
                    if flight is mine or self._channel.held_locks():  # see AsyncMemoizer
                        return self._compute(name, ttl, function, args, kwargs)
                    flight.done.wait()
                    if self._flights.get(name) is flight:  # its cleanup was interrupted
                        self._flights.pop(name, None)
                    if flight.error is not None:
                        raise flight.error
            except Exception as error:
                mine.error = error
                raise
            finally:
                mine.done.set()
                if self._flights.get(name) is mine:
                    self._flights.pop(name, None)

        return call

    def _compute(
        self,
        name: str,
        ttl: float | None,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        def compute() -> Any:
            written, returned = self._codec.encode(function(*args, **kwargs))
            self._cache.set(name, written, ttl=ttl)
            return returned

        must_raise, found = holds_application_locks(self._channel.held_locks()), ABSENT
        try:
            with Lock(AsyncLock(self._channel, lock_name(self._cache.name, name))):
                found = self._codec.decode(self._cache._get_latest(name, ABSENT))
                must_raise = True
                if found is ABSENT:
                    found = compute()
        except Deadlock:
            if must_raise:
                raise
            return compute()  # mutual recursion: compute without the lock
        except LockLost:  # the lock only saves work
            if found is ABSENT:
                raise
        return found
