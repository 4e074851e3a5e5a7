"""All clients write the keys of one cache, read their TTLs, and list and delete them by prefix."""

from __future__ import annotations

from .....protocols.mesi.messages import ListKeys
from ..checkers.cache_keys import ABSENT, KEYS, NO_EXPIRY, TTL_STEP_S, CacheKeysChecker
from .cache_tap import open_cache, tap_calls
from .process import Process

PACE_S = 0.1
PREFIXES = ("", "p", "p/", "p/", "p/1")


def start(process: Process) -> None:
    if process.checkers.cache_keys is not None:
        process.repeat(KeysUser(process, process.checkers.cache_keys).step, PACE_S, cancels=0.0)


class KeysUser:
    """Half of the clients write through a write-back near cache."""

    def __init__(self, process: Process, checker: CacheKeysChecker) -> None:
        self._process = process
        self._checker = checker
        self._key = process.random.choice(KEYS)
        near = process.random.choice((0, len(KEYS)))
        self._cache = open_cache(process, checker.mode, near=near, write_back=near > 0)

    async def step(self) -> None:
        process, checker = self._process, self._checker
        if process.chance(0.3):  # Otherwise the same key, whose line may be owned.
            self._key = process.random.choice(KEYS)
        draw, prefix = process.random.random(), process.random.choice(PREFIXES)
        if draw < 0.05 and not self._cache._write_back:
            await self._set_many()
        elif draw < 0.55:
            write = checker.begin_write(self._key, NO_EXPIRY if draw < 0.1 else checker.next_ttl())
            version = await self._cache.set(self._key, b"", ttl=write.state * TTL_STEP_S or None)
            checker.end_write(write, local=not version)
            if process.chance(0.5):
                await self._read_ttl()
        elif draw < 0.75:
            await self._read_ttl()
        elif draw < 0.95:
            await self._list(prefix)
        else:
            writes = [checker.begin_write(key, ABSENT) for key in KEYS if key.startswith(prefix)]
            await self._cache.delete_prefix(prefix)
            for write in writes:
                checker.end_write(write, local=False)

    async def _set_many(self) -> None:
        """Other clients may own some of the keys."""
        checker, source = self._checker, self._process.random
        keys, state = source.sample(KEYS, source.randint(2, len(KEYS))), checker.next_ttl()
        writes = [checker.begin_write(key, state) for key in keys]
        await self._cache.set_many(dict.fromkeys(keys, b""), ttl=state * TTL_STEP_S)
        for write in writes:
            checker.end_write(write, local=False)

    async def _read_ttl(self) -> None:
        process, cache, began = self._process, self._cache, self._process.scheduler.now
        dirty = [] if cache._dirty is None else [line.name for line in cache._dirty.modified]
        try:
            state = round((await cache.ttl(self._key) or NO_EXPIRY) / TTL_STEP_S)
        except KeyError:
            state = ABSENT
        self._checker.read_ttl(process.name, self._key, began, state)
        if (cache.name, self._key) in dirty:
            process.reach("dirty_ttl")

    async def _list(self, prefix: str) -> None:
        process, began, calls = self._process, self._process.scheduler.now, tap_calls()
        keys = []
        async for key in self._cache.keys(prefix):
            keys.append(key)
            await process.rest(0.005)
        self._checker.listed(process.name, prefix, began, keys)
        pages = sum(type(call.operation) is ListKeys for call in calls)
        if prefix and pages > len(process.checkers.partitions):
            process.reach("prefix_pages")
