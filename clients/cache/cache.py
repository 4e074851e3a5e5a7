"""Caches of the whole cluster, for tasks and for threads: never stale, also where they are near.

The law: once a write has returned, no read that begins after it, in any process, returns what it
replaced. A hit in this process takes no lock and no hop to another thread; everything else is asked
of the cluster as the asynchronous cache asks it.
"""

from __future__ import annotations

import functools
from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    ValuesView,
)
from typing import TYPE_CHECKING, Any, TypeVar

from ...protocols.mesi import messages as mesi
from ...protocols.mesi.eviction import Line
from ..codecs import Codec
from ..core.core import Call
from ..locks.lock import AsyncLock, Lock
from ..runtime.driver import Driver
from ..runtime.sync_api import mirrored, mirrored_iterator, pairs
from .core import PLUGIN, node_read, node_read_many
from .memoize import AsyncMemoizer, Memoizer
from .requests import (
    AT_ONCE,
    Asking,
    Consistency,
    Entry,
    all_written,
    expected,
    first_failure,
    raised_or_not,
    ttl_us,
)
from .stats import cluster_stats, line_states

if TYPE_CHECKING:
    from ..runtime.loop_thread import LoopThread

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")
ABSENT = object()
MANY_AT_ONCE = 5
"""Reads of a thousand keys each: a node has others to serve."""


class AsyncCache(Asking):
    """A cache of the whole cluster for asyncio, made by `AsyncClient.cache`."""

    def __init__(
        self, driver: Driver, name: str, near: int, consistency: Consistency, codec: Codec
    ) -> None:
        super().__init__(driver, name, near, consistency, codec)
        lock = functools.partial(AsyncLock, driver, shared=False, timeout=None, lock_delay=0.0)
        self._memoizer = AsyncMemoizer(
            self, self._encoder, lock, lambda: driver.nests.of_task(driver.task())
        )

    async def get(self, key: str, default: Any = None) -> Any:
        """The value of a key, or `default`. Raises `Unavailable`."""
        line = self._hit((self.name, key)) if self._hit is not None else None
        return self.value_of(line or await self._line(key), default)

    async def _get_latest(self, key: str, default: Any) -> Any:
        """As `get` of a linearizable cache, whatever this one is."""
        if not self._bounded:
            return await self.get(key, default)
        entry = expected(await self.ask(node_read(self.name, key, False)), mesi.Entry)
        return self.value_of(entry, default)

    async def get_with_meta(self, key: str) -> Entry:
        """The value with its version and the state of its line. Raises KeyError."""
        return self.entry_of(key, await self._line(key))

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those keys that are present, in the order asked."""
        wanted = list(dict.fromkeys(keys))
        lines = dict(zip(wanted, await self._lines(wanted), strict=True))
        found = {key: self.value_of(line, ABSENT) for key, line in lines.items()}
        return {key: value for key, value in found.items() if value is not ABSENT}

    async def set(self, key: str, value: Any, *, ttl: float | None = None) -> int:
        """Write a value; its version. `ttl`: seconds until it is gone by itself."""
        written = expected(await self.ask(self.set_of(key, value, ttl)), mesi.Written)
        return int(written.version)

    async def set_many(self, mapping: Mapping[str, Any], *, ttl: float | None = None) -> None:
        """Write them all, each for itself. If some fail, the error of the first is raised, with a
        note that names them."""
        calls = [self.set_of(key, value, ttl) for key, value in mapping.items()]
        all_written(mapping, await self.ask_all(calls))

    async def add(self, key: str, value: Any, *, ttl: float | None = None) -> bool:
        """Write a value where there is none; false if there was one."""
        add = mesi.Add(self.name, key, self._encoder.dumps(value), ttl_us(ttl))
        return bool(expected(await self.ask(self.writing(add)), mesi.Written).done)

    async def cas(self, key: str, value: Any, version: int) -> int | None:
        """Write a value, with no ttl, if the key still has this version (0: is absent); the new
        version, or None if it has not."""
        cas = mesi.Cas(self.name, key, self._encoder.dumps(value), version)
        written = expected(await self.ask(self.writing(cas)), mesi.Written)
        return int(written.version) if written.done else None

    async def incr(self, key: str, by: int = 1) -> int:
        """Add to the decimal number that the value spells (absent: 0); the sum. Raises
        `CoterieError` if it spells none, TypeError for a codec that does not spell numbers."""
        if self._encoder.loads is not None and self._encoder.dumps(7) != b"7":
            raise TypeError("incr needs a cache without a codec, or with codec='json'")
        done = await self.ask(self.writing(mesi.Increment(self.name, key, by)))
        return int(expected(done, mesi.Incremented).value)

    async def touch(self, key: str, ttl: float | None) -> bool:
        """Give a value another time to live (None: for ever); false if there is none."""
        touched = await self.ask(self.writing(mesi.Touch(self.name, key, ttl_us(ttl))))
        return bool(expected(touched, mesi.Written).done)

    async def delete(self, key: str) -> bool:
        """Remove a key; false if it was absent."""
        deleted = await self.ask(self.writing(mesi.Delete(self.name, key)))
        return bool(expected(deleted, mesi.Written).done)

    async def delete_many(self, keys: Iterable[str]) -> int:
        """Remove these keys; how many were present. Raises as `set_many`."""
        wanted = list(dict.fromkeys(keys))
        calls = [self.writing(mesi.Delete(self.name, key)) for key in wanted]
        results = await self.ask_all(calls)
        all_written(wanted, results)
        return sum(result.done for result in results)

    async def size(self) -> int:
        """How many keys there are; partition by partition, not at one instant."""
        return sum(sized.count for sized in await self.ask_everywhere(mesi.Size(self.name)))

    async def clear(self) -> int:
        """Remove all keys; how many there were. Partition by partition: if some fail, the error of
        the first is raised, as by `set_many`."""
        results = await self.asked_everywhere(mesi.Clear(self.name))
        failure = first_failure(results)
        if failure is not None:
            raise failure
        return sum(cleared.count for cleared in results)

    async def stats(self) -> dict[str, Any]:
        """Keys and bytes of this cache; hits, misses by cause and lines of the near cache of this
        client and of the nodes' caches, which are for all caches."""
        return await cluster_stats(self)

    async def _states(self, key: str) -> tuple[dict[str, str], dict[str, Any]]:
        return await line_states(self, key)

    def memoize(self, ttl: float | None = None) -> Callable[[F], F]:
        """A decorator: keep what a function returns, by its arguments (`coterie.key`). In the whole
        cluster one at a time computes what is not there. Exceptions are not kept; None is."""
        ttl_us(ttl)
        return functools.partial(self._memoizer.wrapped, ttl=ttl)  # type: ignore[return-value]

    async def __aiter__(self) -> AsyncIterator[str]:
        async for keys in self._pages():
            for key in keys:
                yield key

    async def _take(self, key: str) -> tuple[bool, Any]:
        taken = expected(await self.ask(self.writing(mesi.Take(self.name, key))), mesi.Taken)
        return taken.found, self.decoded(taken.value) if taken.found else None

    async def _set_default(self, key: str, default: Any) -> Any:
        try:
            data = self._encoder.dumps(default)
        except Exception:  # it matters only where there is no value
            found = await self._get_latest(key, ABSENT)
            if found is ABSENT:
                raise
            return found
        add = mesi.Add(self.name, key, data, tell=True)
        taken = expected(await self.ask(self.writing(add)), mesi.Taken)
        return self.decoded(taken.value)

    async def _take_any(self) -> tuple[str, Any] | None:
        async for keys in self._pages():
            for key in keys:
                found, value = await self._take(key)
                if found:
                    return key, value
        return None

    async def _pages(self) -> AsyncIterator[tuple[str, ...]]:
        """The keys, partition by partition, in parts."""
        for group in await self.groups():
            after, more = "", True
            while more:
                listed = Call(PLUGIN, mesi.ListKeys(self.name, after), group=group)
                page = expected(await self.ask(listed), mesi.KeyList)
                yield page.keys
                after, more = (page.keys[-1], page.more) if page.keys else ("", False)

    async def _item_pages(self) -> AsyncIterator[dict[str, Any]]:
        async for keys in self._pages():
            yield await self.get_many(keys)

    async def _line(self, key: str) -> Line | mesi.Entry:
        asked = self.reading(key)
        return asked if isinstance(asked, Line) else expected(await self.ask(asked), mesi.Entry)

    async def _lines(self, keys: list[str]) -> list[Line | mesi.Entry]:
        """In order of the keys; those that are not near are asked for together."""
        self.bring_near()
        if self._hit is None:
            return await self._lines_of_node(keys)
        asked = [self.reading(key) for key in keys]
        missed = [one for one in asked if not isinstance(one, Line)]
        fetched = iter([raised_or_not(result) for result in await self.ask_all(missed)])
        return [one if isinstance(one, Line) else next(fetched) for one in asked]

    async def _lines_of_node(self, keys: list[str]) -> list[Line | mesi.Entry]:
        calls = node_read_many(self.name, keys, self._bounded)
        found: list[mesi.Entry | None] = []
        for result in await self.ask_all(calls, MANY_AT_ONCE):
            found += expected(raised_or_not(result), mesi.Entries).entries
        alone = [key for key, entry in zip(keys, found, strict=True) if entry is None]
        # As many at once as one answer had room for: a node fetches whatever it is asked for. (If
        # there was none at all, it was not for want of room.)
        step = (len(keys) - len(alone)) // max(1, len(calls)) or AT_ONCE
        rest: list[mesi.Entry] = []
        for start in range(0, len(alone), step):
            some = [node_read(self.name, key, self._bounded) for key in alone[start : start + step]]
            rest += [raised_or_not(result) for result in await self.ask_all(some)]
        left = iter(rest)
        return [next(left) if entry is None else entry for entry in found]


class Cache(MutableMapping[str, Any]):
    """A cache of the whole cluster, made by `Client.cache`: a mapping of str to bytes, or to what
    the codec makes of bytes. It is true, hashable, and equal only to itself."""

    def __init__(self, runner: LoopThread, made: AsyncCache) -> None:
        self.name = made.name
        self._channel = runner
        self._impl = made
        self._loads = made._encoder.loads
        self._hit: Callable[[mesi.Name], Line | None] | None = None
        lock = functools.partial(
            Lock, runner, made._driver, shared=False, timeout=None, lock_delay=0.0
        )
        self._memoizer = Memoizer(self, made._encoder, lock, made._driver.nests.of_thread)

    def get(self, key: str, default: Any = None) -> Any:
        """The value of a key, or `default`. Raises `Unavailable`."""
        hit = self._hit
        if hit is not None:
            line = hit((self.name, key))
            if line is not None:
                value = line.value
                if value is None:
                    return default
                return value if self._loads is None else self._loads(value)
        value = self._get(key, default)
        self._hit = self._impl._hit
        return value

    _get = mirrored(AsyncCache.get)
    _get_latest = mirrored(AsyncCache._get_latest)
    get_with_meta = mirrored(AsyncCache.get_with_meta)
    get_many = mirrored(AsyncCache.get_many, many="keys")
    set = mirrored(AsyncCache.set)
    set_many = mirrored(AsyncCache.set_many, many="mapping", gathered=pairs)
    add = mirrored(AsyncCache.add)
    cas = mirrored(AsyncCache.cas)
    incr = mirrored(AsyncCache.incr)
    touch = mirrored(AsyncCache.touch)
    delete = mirrored(AsyncCache.delete)
    delete_many = mirrored(AsyncCache.delete_many, many="keys")
    size = mirrored(AsyncCache.size)
    clear = mirrored(AsyncCache.clear)  # type: ignore[arg-type]
    stats = mirrored(AsyncCache.stats)
    _states = mirrored(AsyncCache._states)
    _take = mirrored(AsyncCache._take)
    _set_default = mirrored(AsyncCache._set_default)
    _take_any = mirrored(AsyncCache._take_any)
    _item_pages = mirrored_iterator(AsyncCache._item_pages)
    __iter__ = mirrored_iterator(AsyncCache.__aiter__)
    __hash__ = object.__hash__
    __eq__ = object.__eq__

    def memoize(self, ttl: float | None = None) -> Callable[[F], F]:
        """A decorator: keep what a function returns, by its arguments (`coterie.key`). In the whole
        cluster one at a time computes what is not there. Exceptions are not kept; None is."""
        ttl_us(ttl)
        return functools.partial(self._memoizer.wrapped, ttl=ttl)  # type: ignore[return-value]

    def __repr__(self) -> str:
        return f"<Cache {self.name!r}>"

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        return self.size()

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self.get(key, ABSENT) is not ABSENT

    def __getitem__(self, key: str) -> Any:
        value = self.get(key, ABSENT)
        if value is ABSENT:
            raise KeyError(key)
        return value

    def __setitem__(self, key: str, value: Any) -> None:
        self.set(key, value)

    def __delitem__(self, key: str) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def pop(self, key: str, default: Any = ABSENT) -> Any:
        """Remove a key at once with reading it; its value, or `default`. Raises KeyError."""
        found, value = self._take(key)
        if not found and default is ABSENT:
            raise KeyError(key)
        return value if found else default

    def popitem(self) -> tuple[str, Any]:
        """Remove some key; it and its value. Raises KeyError if there is none."""
        taken = self._take_any()
        if taken is None:
            raise KeyError(f"cache {self.name!r} is empty")
        return taken

    def setdefault(self, key: str, default: Any = None) -> Any:
        """Write `default` where there is no value; the value there is then."""
        return self._set_default(key, default)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Write all of these, as `set_many`."""
        self.set_many(dict(pairs(other), **more))

    def items(self) -> ItemsView[str, Any]:
        """The items, partition by partition; what goes meanwhile is passed over."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """The values, likewise."""
        return _Values(self)


class _Items(ItemsView[str, Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        for page in self._mapping._item_pages():
            yield from page.items()


class _Values(ValuesView[Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[Any]:
        for _, value in _Items(self._mapping):
            yield value

    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)
