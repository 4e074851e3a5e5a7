"""Memoization with one computation per key in the whole cluster.

On a miss, callers in one process share a flight, and processes take a cluster lock on the key; both
then read again. An exception reaches everyone in the flight and is not cached. If the computing
caller is cancelled or dies, the next one takes over. A caller that holds locks skips the flight and
waits on the cluster lock, so that deadlock detection sees it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import threading
import warnings
from base64 import b64decode, b64encode
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Protocol, TypeVar

from ...protocols.checking import NAME_BYTES_MAX
from ...protocols.scopes import MEMOIZE_PREFIX as LOCK_PREFIX
from ..arguments import Duration, refuse_awaitable
from ..codecs import Encoder
from ..errors import CoterieError, Deadlock
from ..locks.holdings import held_locks_of
from ..locks.lock import AsyncLock, Lock
from ..runtime.channel import Channel
from ..runtime.sync_api import blocking
from .call_keys import CallKeys
from .requests import ttl_us

R_co = TypeVar("R_co", covariant=True)
R = TypeVar("R")

ABSENT = object()
EXTENDED = "+"
"""Ends the key of a result that plain MessagePack or the cache's codec cannot encode. Older
clients would misread it. In a cache with a codec, such a result is base64 text."""


class Memoized(Protocol[R_co]):
    """A memoized function or method."""

    __name__: str

    def __call__(self, *args: Any, **kwargs: Any) -> R_co: ...
    def invalidate(self, *args: Any, **kwargs: Any) -> Any: ...


class Decorator(Protocol):
    def __call__(self, function: Callable[..., R], /) -> Memoized[R]: ...


class Store(Protocol):
    """What a memoizer needs from `AsyncCache`."""

    name: str
    _channel: Channel
    _encoder: Encoder

    async def get(self, key: str, default: Any) -> Any: ...
    async def _get_latest(self, key: str, default: Any) -> Any: ...
    async def set(self, key: str, value: Any, *, ttl: Duration | None) -> int: ...
    async def delete_many(self, keys: list[str]) -> int: ...


def holds_application_locks(channel: Channel) -> bool:
    """Whether the caller holds application locks. A deadlock victim loses them and must be told."""
    return any(not grant.name.startswith(LOCK_PREFIX) for grant in held_locks_of(channel))


class Results:
    """The stored results of one function, in the cache's codec or else in `ResultCodec`."""

    def __init__(self, cache: Store, keys: CallKeys, ttl: Duration | None) -> None:
        from .results import ResultCodec  # loads msgpack, which most programs never need

        self.keys = keys
        self.channel = cache._channel
        self._cache = cache
        self._ttl = ttl
        self._codec = ResultCodec()
        self._loads = cache._encoder.loads
        self._marks = ("", EXTENDED)
        """The order of lookups: the kind of result seen last comes first."""

    def lock(self, name: str) -> AsyncLock:
        """The lock that guards a key's computation. A wait for it outlasts a slow computation,
        but fails in an outage as the cache's other calls do."""
        digest = blake2b(f"{self._cache.name}\0{name}".encode(), digest_size=20).hexdigest()
        lock_name = LOCK_PREFIX + digest
        if self.channel.driver.settings.keys is not None:  # the cache's rules then cover the lock
            scoped = f"{lock_name}/{self._cache.name}"
            lock_name = scoped.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
        lock = AsyncLock(self.channel, lock_name)
        lock._fails_in_outage = True
        return lock

    async def load(self, name: str, latest: bool = False) -> Any:
        """Return the stored result, or `ABSENT`."""
        get = self._cache._get_latest if latest else self._cache.get
        for mark in self._marks:
            value = await get(name + mark, ABSENT)
            if value is not ABSENT:
                self._marks = (EXTENDED, "") if mark else ("", EXTENDED)
                try:
                    return self._decode(value, bool(mark))
                except (LookupError, TypeError, ValueError, AttributeError):
                    continue  # its class has changed or is not loaded, so compute it again
        return ABSENT

    def _decode(self, value: Any, extended: bool) -> Any:
        if self._loads is None:
            return self._codec.loads(value, extended)
        return self._codec.loads(b64decode(value), True) if extended else value

    def _encode(self, result: Any) -> tuple[Any, bool]:
        """Return the value to store, as a `get` returns it, and whether it is `EXTENDED`."""
        if self._loads is None:
            return self._codec.dumps(result)
        try:
            return self._loads(self._cache._encoder.dumps(result)), False
        except TypeError:
            return b64encode(self._codec.dumps(result)[0]).decode(), True

    async def store(self, name: str, result: Any) -> Any:
        """Store a result and return its decoded copy, so that a miss returns what a hit will."""
        try:
            value, extended = self._encode(result)
            copy = self._decode(value, extended)
            if extended:
                await self._cache.set(name + EXTENDED, value, ttl=self._ttl)
            else:  # a custom codec need not encode what it has decoded
                await self._cache.set(name, result if self._loads else value, ttl=self._ttl)
        except Exception as error:  # a custom codec may raise anything
            text = f"the result of {self.keys.function_name} was returned but not cached: {error}"
            warnings.warn(text, RuntimeWarning, stacklevel=1)
            return result
        return copy

    async def invalidate(self, /, *args: Any, **kwargs: Any) -> bool:
        """Delete the result for these arguments, and return whether there was one. Waits for a
        running computation, which may have read outdated data."""
        name = self.keys.of(args, kwargs)
        lock, names = self.lock(name), [name, name + EXTENDED]
        if any(grant.name == lock.name for grant in held_locks_of(self.channel)):
            return bool(await self._cache.delete_many(names))  # called by that computation
        async with lock:
            return bool(await self._cache.delete_many(names))


class AsyncMemoizer:
    """Memoizes one function for tasks. A plain one runs in a thread, since it may block."""

    def __init__(self, function: Callable[..., Any], results: Results) -> None:
        self._function = function
        self._may_block = not _is_async(function)
        self._results = results
        self._flights: dict[object, asyncio.Future[Any]] = {}
        self.invalidate = results.invalidate

    def wrapper(self) -> Any:
        results = self._results

        async def call(*args: Any, **kwargs: Any) -> Any:
            name = results.keys.of(args, kwargs)
            while True:
                found = await results.load(name)
                if found is not ABSENT:
                    return found
                loop = asyncio.get_running_loop()
                slot = (loop, name)  # a flight of an earlier loop, or of the parent's, never ends
                flight = self._flights.get(slot)
                if flight is None:
                    break
                if held_locks_of(
                    results.channel
                ):  # the flight may need a lock that this task holds
                    return await self._compute(name, args, kwargs)
                await asyncio.wait([flight])
                if not flight.cancelled() and (error := flight.exception()) is not None:
                    raise error
            flight = self._flights[slot] = loop.create_future()
            flight.add_done_callback(_retrieve_exception)
            try:
                result = await self._compute(name, args, kwargs)
                flight.set_result(None)
                return result
            except Exception as error:
                flight.set_exception(error)
                raise
            except BaseException:
                flight.cancel()  # the next waiter computes
                raise
            finally:
                del self._flights[slot]

        return call

    async def _compute(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        async def compute() -> Any:
            if self._may_block:
                result = await asyncio.to_thread(self._function, *args, **kwargs)
            else:
                result = self._function(*args, **kwargs)
            if inspect.isawaitable(result):
                result = await result
            return await self._results.store(name, result)

        must_raise, found = holds_application_locks(self._results.channel), ABSENT
        try:
            async with self._results.lock(name):
                found = await self._results.load(name, latest=True)
                must_raise = True
                if found is ABSENT:
                    found = await compute()
        except Deadlock:
            if must_raise:
                raise
            return await compute()  # mutual recursion: compute without the lock
        except CoterieError:  # a failed release does not spoil the result
            if found is ABSENT:
                raise
        return found


def _is_async(function: Callable[..., Any]) -> bool:
    """Whether it is a coroutine function, or wraps one."""
    found = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    return any(map(inspect.iscoroutinefunction, (found, type(found).__call__)))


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
    """Memoizes one function for threads."""

    def __init__(self, function: Callable[..., Any], results: Results) -> None:
        self._function = function
        self._impl = results
        self._flights: dict[object, Flight] = {}

    _load = blocking(Results.load)
    _store = blocking(Results.store)
    invalidate = blocking(Results.invalidate)

    def wrapper(self) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            name = self._impl.keys.of(args, kwargs)
            found = self._load(name)
            if found is not ABSENT:
                return found
            mine, slot = Flight(), (os.getpid(), name)  # a flight inherited by fork never ends
            try:
                while found is ABSENT:
                    flight = self._flights.setdefault(slot, mine)
                    if flight is mine or held_locks_of(self._impl.channel):  # see AsyncMemoizer
                        return self._compute(name, args, kwargs)
                    flight.done.wait()
                    if self._flights.get(slot) is flight:  # its cleanup was interrupted
                        self._flights.pop(slot, None)
                    if flight.error is not None:
                        raise flight.error
                    found = self._load(name)
                return found
            except Exception as error:
                mine.error = error
                raise
            finally:
                mine.done.set()
                if self._flights.get(slot) is mine:
                    self._flights.pop(slot, None)

        return call

    def _compute(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        def compute() -> Any:
            result = self._function(*args, **kwargs)
            refuse_awaitable(result, "a memoized function")
            return self._store(name, result)

        must_raise, found = holds_application_locks(self._impl.channel), ABSENT
        try:
            with Lock(self._impl.lock(name)):
                found = self._load(name, latest=True)
                must_raise = True
                if found is ABSENT:
                    found = compute()
        except Deadlock:
            if must_raise:
                raise
            return compute()  # mutual recursion: compute without the lock
        except CoterieError:  # a failed release does not spoil the result
            if found is ABSENT:
                raise
        return found


class _Method(functools.partial[Any]):
    """A memoized method. Unlike a plain function, it also binds the instance to `invalidate`."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        call: Any = self.func
        if instance is None:
            return call
        bound: Any = functools.partial(call, instance)
        bound.__name__, bound.__doc__ = call.__name__, call.__doc__
        bound.invalidate = functools.partial(_invalidate, call, instance)
        return bound


def _invalidate(call: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Looks `invalidate` up late, so that a bound method can be pickled."""
    return call.invalidate(*args, **kwargs)


def _is_method(function: Callable[..., Any]) -> bool:
    if not inspect.isfunction(function):
        return False
    scope = function.__qualname__.rpartition(".")[0]
    if not scope or scope.endswith("<locals>"):
        return False
    return next(iter(inspect.signature(function).parameters), "") in ("self", "cls")


def decorator(
    kind: type[Memoizer | AsyncMemoizer],
    cache: Store,
    ttl: Duration | None,
    key: Callable[..., Any] | None,
) -> Decorator:
    """Check the arguments of `memoize` and return its decorator."""
    if callable(ttl):
        raise TypeError("memoize needs parentheses: write @cache.memoize()")
    if key is not None and not callable(key):
        raise TypeError(f"key must be a function of the call's arguments, not {key!r}")
    ttl_us(ttl)

    def decorate(function: Callable[..., Any]) -> Any:
        memoizer = kind(function, Results(cache, CallKeys(function, key), ttl))
        call: Any = functools.update_wrapper(memoizer.wrapper(), function)
        call.invalidate = memoizer.invalidate
        return functools.update_wrapper(_Method(call), call) if _is_method(function) else call

    return decorate
