"""Functions whose results a cache keeps: computed by one at a time in the whole cluster.

The law: who finds nothing waits for whoever computes it, here by sharing the flight, elsewhere by a
lock of the key; then looks again. An exception reaches those who shared the flight and is not kept;
who gives up, or dies, is replaced by the next that waits. Who holds locks shares no flight, but
waits for the lock of the key, so that the cluster sees a circle.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
from collections.abc import Callable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from ..codecs import PLAIN, Encoder, key, msgpack_encoder
from ..errors import Deadlock, LockLost

if TYPE_CHECKING:
    from ..locks.grant import Grant
    from ..locks.lock import AsyncLock, Lock
    from .cache import AsyncCache, Cache

ABSENT = object()
LOCKS = "coterie.memoize/"


class Kept:
    """How results are kept: with the cache's codec, or as MessagePack where that has none, since a
    result need not be bytes."""

    def __init__(self, encoder: Encoder) -> None:
        self._own = None if encoder.loads is not None else msgpack_encoder()
        self._encoder = self._own or encoder

    def forms(self, result: Any) -> tuple[Any, Any]:
        """What to write, and what later calls will return: so the first one does, too."""
        data = self._encoder.dumps(result)
        assert self._encoder.loads is not None
        return (result if self._own is None else data), self._encoder.loads(data)

    def decoded(self, value: Any) -> Any:
        if self._own is None or value is ABSENT:
            return value
        assert self._own.loads is not None
        return self._own.loads(value)


def name_of(function: Callable[..., Any]) -> str:
    """What tells a function from others, in every process: its name, and the numbers and texts it
    closes over, as they are now. Raises TypeError for a lambda, which has no name."""
    name = f"{function.__module__}.{function.__qualname__}"
    if name.endswith("<lambda>"):
        raise TypeError("results are kept by the function's name, which a lambda has not; use def")
    closed: list[tuple[str, Any]] = []
    layer: Any = function
    while layer is not None:  # what decorators have wrapped counts, too
        names = layer.__code__.co_freevars if hasattr(layer, "__code__") else ()
        for variable, cell in zip(names, getattr(layer, "__closure__", None) or (), strict=False):
            with contextlib.suppress(ValueError):  # it has no value yet
                value = cell.cell_contents
                if value is None or type(value) in (bool, *PLAIN):
                    closed.append((variable, value))
        layer = getattr(layer, "__wrapped__", None)
    return name + key(*closed) if closed else name


def key_of(function: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """The key of a call. Raises TypeError for arguments of which none can be made."""
    called = f"{function}{key(*args, **kwargs)}"
    if len(called.encode("utf-8", "backslashreplace")) <= 255 and called.isprintable():
        return called
    return key(called)


def holds_others(nest: list[Grant]) -> bool:
    """Whether the program holds locks of its own: if it was chosen to break a deadlock, it has lost
    them and must hear of it."""
    return any(not grant.name.startswith(LOCKS) for grant in nest)


def lock_name(cache: str, name: str) -> str:
    """The lock of a key's computation: a name that no program would choose by chance."""
    digest = blake2b(f"{cache}\0{name}".encode(), digest_size=20).hexdigest()
    return LOCKS + digest


class AsyncMemoizer:
    """Of one `AsyncCache`."""

    def __init__(
        self,
        cache: AsyncCache,
        encoder: Encoder,
        lock: Callable[[str], AsyncLock],
        nest: Callable[[], list[Grant]],
    ) -> None:
        self._cache = cache
        self._kept = Kept(encoder)
        self._lock = lock
        self._nest = nest
        self._flights: dict[str, asyncio.Future[Any]] = {}

    def wrapped(self, function: Callable[..., Any], ttl: float | None) -> Callable[..., Any]:
        """`function` may be a coroutine function or a plain one."""
        called = name_of(function)

        @functools.wraps(function)
        async def call(*args: Any, **kwargs: Any) -> Any:
            name = key_of(called, args, kwargs)
            while True:
                found = self._kept.decoded(await self._cache.get(name, ABSENT))
                if found is not ABSENT:
                    return found
                flight = self._flights.get(name)
                if flight is None:
                    break
                if self._nest():  # what is held may be what the flight needs: see `_compute`
                    return await self._compute(name, ttl, function, args, kwargs)
                await asyncio.wait([flight])
                if not flight.cancelled() and (error := flight.exception()) is not None:
                    raise error
            flight = self._flights[name] = asyncio.get_running_loop().create_future()
            flight.add_done_callback(_looked_at)
            try:
                result = await self._compute(name, ttl, function, args, kwargs)
                flight.set_result(None)
                return result
            except Exception as error:
                flight.set_exception(error)
                raise
            except BaseException:
                flight.cancel()  # the next one computes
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
        async def fresh() -> Any:
            result = function(*args, **kwargs)
            if inspect.isawaitable(result):
                result = await result
            written, returned = self._kept.forms(result)
            await self._cache.set(name, written, ttl=ttl)
            return returned

        told, found = holds_others(self._nest()), ABSENT
        try:
            async with self._lock(lock_name(self._cache.name, name)):
                found = self._kept.decoded(await self._cache._get_latest(name, ABSENT))
                told = True
                if found is ABSENT:
                    found = await fresh()
        except Deadlock:
            if told:
                raise
            return await fresh()  # functions that call each other: rather twice than never
        except LockLost:
            if found is ABSENT:
                raise
        return found


def _looked_at(flight: asyncio.Future[Any]) -> None:
    """Whoever called is told; that nobody shared the flight is no fault."""
    if not flight.cancelled():
        flight.exception()


class Flight:
    """A computation that threads of this process share."""

    def __init__(self) -> None:
        self.landed = threading.Event()
        self.error: Exception | None = None


class Memoizer:
    """Of one `Cache`."""

    def __init__(
        self,
        cache: Cache,
        encoder: Encoder,
        lock: Callable[[str], Lock],
        nest: Callable[[], list[Grant]],
    ) -> None:
        self._cache = cache
        self._kept = Kept(encoder)
        self._lock = lock
        self._nest = nest
        self._flights: dict[str, Flight] = {}

    def wrapped(self, function: Callable[..., Any], ttl: float | None) -> Callable[..., Any]:
        called = name_of(function)

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            name = key_of(called, args, kwargs)
            mine = Flight()
            try:
                while True:
                    found = self._kept.decoded(self._cache.get(name, ABSENT))
                    if found is not ABSENT:
                        return found
                    flight = self._flights.setdefault(name, mine)
                    if flight is mine or self._nest():  # as above
                        return self._compute(name, ttl, function, args, kwargs)
                    flight.landed.wait()
                    if self._flights.get(name) is flight:  # who flew was interrupted at the end
                        self._flights.pop(name, None)
                    if flight.error is not None:
                        raise flight.error
            except Exception as error:
                mine.error = error
                raise
            finally:
                mine.landed.set()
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
        def fresh() -> Any:
            written, returned = self._kept.forms(function(*args, **kwargs))
            self._cache.set(name, written, ttl=ttl)
            return returned

        told, found = holds_others(self._nest()), ABSENT
        try:
            with self._lock(lock_name(self._cache.name, name)):
                found = self._kept.decoded(self._cache._get_latest(name, ABSENT))
                told = True
                if found is ABSENT:
                    found = fresh()
        except Deadlock:
            if told:
                raise
            return fresh()  # functions that call each other: rather twice than never
        except LockLost:  # the lock only saves work
            if found is ABSENT:
                raise
        return found
