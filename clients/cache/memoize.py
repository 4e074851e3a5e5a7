"""Memoization with one computation per key in the whole cluster.

On a miss, callers in one process share a *flight*, and processes take a cluster lock on the key.
An exception reaches everyone in the flight and is not cached. If the computing caller is cancelled
or dies, the next one takes over. After two failures, or a result that cannot be stored, a caller
waits no more: it calls the function, and stores the result only if the lock is free.

A caller that holds locks skips the flight and waits on the cluster lock, so that deadlock detection
sees it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import threading
from collections.abc import Callable
from types import FunctionType
from typing import Any, Protocol, TypeVar

from ...bus.signals import reraise_if_from_signal
from ..arguments import Duration, refuse_awaitable
from ..callbacks import signature
from ..errors import CoterieError, Deadlock, Timeout
from ..locks.holdings import held_locks_of
from ..locks.lock import Lock
from ..runtime.sync_api import blocking
from .attempts import ABSENT, DISMISSED, Attempts, Store
from .call_keys import CallKey, CallKeys
from .requests import ttl_us

R_co = TypeVar("R_co", covariant=True)
R = TypeVar("R")


class Memoized(Protocol[R_co]):
    """A memoized function or method."""

    __name__: str

    def __call__(self, *args: Any, **kwargs: Any) -> R_co: ...
    def invalidate(self, *args: Any, **kwargs: Any) -> Any: ...


class Decorator(Protocol):
    def __call__(self, function: Callable[..., R], /) -> Memoized[R]: ...


_LOCK_IS_TAKEN = (Timeout, Deadlock)
"""Another caller is computing, and this one must not or cannot wait, as in mutual recursion."""


class AsyncMemoizer:
    """Memoizes one function for tasks. A plain one runs in a thread, since it may block."""

    def __init__(self, function: Callable[..., Any], keys: CallKeys, attempts: Attempts) -> None:
        self._function = function
        self._may_block = not _is_async(function)
        self._keys = keys
        self._attempts = attempts
        self._flights: dict[object, asyncio.Future[Exception | None]] = {}

    def wrapper(self) -> Any:
        absent, partial = ABSENT, functools.partial  # see `_with_globals_of`

        async def call(*args: Any, **kwargs: Any) -> Any:
            name = self._keys.of(args, kwargs)
            found = await self._attempts.load(name)
            if found is absent:
                return await self._miss(name, partial(self._function, *args, **kwargs))
            return found

        return call

    async def invalidate(self, /, *args: Any, **kwargs: Any) -> bool:
        """Delete the result for these arguments, and return whether there was one. Waits for a
        running computation, which may have read outdated data."""
        return await _invalidate_key(self._attempts, self._keys.of(args, kwargs))

    async def _miss(self, name: CallKey, function: Callable[[], Any]) -> Any:
        loop = asyncio.get_running_loop()
        slot = (loop, name, name.variant)  # an earlier loop's flight, or the parent's, never ends
        mine: asyncio.Future[Exception | None] = loop.create_future()
        try:
            while True:
                flight = self._flights.setdefault(slot, mine)
                if flight is mine or held_locks_of(self._attempts.channel):
                    found = await self._attempt(name, function, wait=True)
                    break
                await asyncio.wait([flight])
                if not flight.cancelled():
                    if (error := flight.result()) is not None:
                        raise error
                    found = await self._attempts.load(name, latest=True)
                    break
            mine.set_result(None)
        except Exception as error:
            mine.set_result(error)
            raise
        finally:
            mine.cancel()  # if it has no result, the next waiter computes
            if self._flights.get(slot) is mine:
                del self._flights[slot]
        if found is ABSENT:
            found = await self._attempt(name, function, wait=False)
        return await self._run(function) if found is ABSENT else found

    async def _attempt(self, name: CallKey, function: Callable[[], Any], wait: bool) -> Any:
        """Load or compute a result under its lock. Return `ABSENT` if the caller must not wait."""
        attempts, grant, found = self._attempts, None, ABSENT
        lock = attempts.lock(name, wait=wait)
        try:
            async with lock as grant:
                found = await attempts.begin(name, lock)
                if found is ABSENT:
                    try:
                        result = await self._run(function)
                    except Exception:
                        await attempts.fail(lock)
                        raise
                    found = await attempts.finish(name, lock, result)
        except CoterieError as error:  # a failed release does not spoil the result
            if found is ABSENT and (grant or not isinstance(error, _LOCK_IS_TAKEN)):
                raise
        return ABSENT if found is DISMISSED else found

    async def _run(self, function: Callable[[], Any]) -> Any:
        result = await asyncio.to_thread(function) if self._may_block else function()
        return await result if inspect.isawaitable(result) else result


async def _invalidate_key(attempts: Attempts, name: CallKey) -> bool:
    lock = attempts.lock(name, shared=True)
    if any(grant.name == lock.name for grant in held_locks_of(attempts.channel)):
        return await attempts.delete(name)  # called by that computation
    async with lock:
        return await attempts.delete(name)


def _is_async(function: Callable[..., Any]) -> bool:
    """Whether it is a coroutine function, or wraps one."""
    found = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    return any(map(inspect.iscoroutinefunction, (found, type(found).__call__)))


class Flight:
    """A computation that threads of this process share."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.interrupted = True
        self.error: Exception | None = None


class Memoizer:
    """Memoizes one function for threads. Its steps are those of `AsyncMemoizer`."""

    def __init__(self, function: Callable[..., Any], keys: CallKeys, attempts: Attempts) -> None:
        if inspect.iscoroutinefunction(function):
            raise TypeError(
                f"cannot memoize the coroutine function {keys.function_name} with a sync cache; "
                "use the cache of an AsyncClient"
            )
        self._function = function
        self._keys = keys
        self._impl = attempts
        self._flights: dict[object, Flight] = {}

    _load = blocking(Attempts.load)
    _begin = blocking(Attempts.begin)
    _fail = blocking(Attempts.fail)
    _finish = blocking(Attempts.finish)
    _invalidate = blocking(_invalidate_key)

    def wrapper(self) -> Any:
        absent, partial = ABSENT, functools.partial  # see `_with_globals_of`

        def call(*args: Any, **kwargs: Any) -> Any:
            name = self._keys.of(args, kwargs)
            found = self._load(name)
            if found is absent:
                return self._miss(name, partial(self._function, *args, **kwargs))
            return found

        return call

    def invalidate(self, /, *args: Any, **kwargs: Any) -> bool:
        return self._invalidate(self._keys.of(args, kwargs))

    invalidate.__doc__ = AsyncMemoizer.invalidate.__doc__

    def _miss(self, name: CallKey, function: Callable[[], Any]) -> Any:
        mine, slot = Flight(), (os.getpid(), name, name.variant)  # an inherited flight never ends
        try:
            while True:
                flight = self._flights.setdefault(slot, mine)
                if flight is mine or held_locks_of(self._impl.channel):
                    found = self._attempt(name, function, wait=True)
                    break
                flight.done.wait()
                if self._flights.get(slot) is flight:  # its cleanup was interrupted
                    self._flights.pop(slot, None)
                if flight.error is not None:
                    raise flight.error
                if not flight.interrupted:
                    found = self._load(name, latest=True)
                    break
            mine.interrupted = False
        except Exception as error:
            reraise_if_from_signal(error)  # this caller's deadline is not the waiters' error
            mine.error = error
            raise
        finally:
            mine.done.set()
            if self._flights.get(slot) is mine:
                self._flights.pop(slot, None)
        if found is ABSENT:
            found = self._attempt(name, function, wait=False)
        return _not_awaitable(function()) if found is ABSENT else found

    def _attempt(self, name: CallKey, function: Callable[[], Any], wait: bool) -> Any:
        lock, grant, found = self._impl.lock(name, wait=wait), None, ABSENT
        try:
            with Lock(lock) as grant:
                found = self._begin(name, lock)
                if found is ABSENT:
                    try:
                        result = _not_awaitable(function())
                    except Exception:
                        self._fail(lock)
                        raise
                    found = self._finish(name, lock, result)
        except CoterieError as error:  # a failed release does not spoil the result
            if found is ABSENT and (grant or not isinstance(error, _LOCK_IS_TAKEN)):
                raise
        return ABSENT if found is DISMISSED else found


def _not_awaitable(result: R) -> R:
    refuse_awaitable(result, "a memoized function")
    return result


def _with_globals_of(function: Callable[..., Any], wrapper: FunctionType) -> FunctionType:
    """Copy a wrapper, which must use no globals, into the module of the function that it wraps.
    Libraries such as FastAPI 0.118 look there for the names in postponed annotations."""
    names = getattr(inspect.unwrap(function), "__globals__", wrapper.__globals__)
    return FunctionType(wrapper.__code__, names, closure=wrapper.__closure__)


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
    return next(iter(signature(function).parameters), "") in ("self", "cls")


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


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
    if inspect.iscoroutinefunction(key) or _is_generator(key):
        raise TypeError("key must be a plain function that returns what identifies the call")
    if key is id:
        raise TypeError(
            "key=id would mix up objects, because ids are reused; use a field of theirs"
        )
    life_us = ttl_us(ttl)

    def decorate(function: Callable[..., Any]) -> Any:
        keys = CallKeys(function, key, cache.name)
        if _is_generator(function):
            raise TypeError(f"cannot memoize the generator {keys.function_name}; return a list")
        memoizer = kind(function, keys, Attempts(cache, keys.function_name, life_us))
        call: Any = _with_globals_of(function, memoizer.wrapper())
        functools.update_wrapper(call, function)
        call.invalidate = memoizer.invalidate
        return functools.update_wrapper(_Method(call), call) if _is_method(function) else call

    return decorate
