"""One client's calls on one cache: writes, and reads at a home, at a node or in a near cache."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable
from typing import Any

from .....clients.cache.cache import AsyncCache
from .....protocols.mesi.messages import (
    HEAD_MARK,
    Cleared,
    Entries,
    Entry,
    Incremented,
    Name,
    Touch,
    Written,
    WrittenMany,
)
from .....protocols.plugin import FOREVER
from ..checkers.cache import EXPIRING, KEYS
from ..mix import ROOMY_CACHE, CacheMode
from ..violation import Violation
from .cache_tap import open_cache, tap_calls
from .process import Process

PADDING_MAX = 200


class CacheCalls:
    """Each method reports to the checker. `near` is the size of the near cache, or 0."""

    def __init__(self, process: Process, mode: CacheMode, near: int) -> None:
        self._process = process
        self._checker = process.checkers.caches[mode.name]
        self._cache = open_cache(process, mode, near=near)
        self._bounded = open_cache(process, mode, near=near, consistency="bounded")
        self._checker.on_written.append(self._look_up)

    def _look_up(self, name: Name) -> None:
        """Try the near cache as soon as any client's write has returned. A miss costs nothing."""
        lru = self._cache._lru
        if lru is not None and not self._process.crashed and (line := lru.hit(name)):
            entry = Entry(line.version, line.value or b"", line.state)
            self._checker.read(self._process.name, name, self._checker.floor(name), entry)

    async def read(self, *keys: str) -> None:
        process, checker, began = self._process, self._checker, self._process.scheduler.now
        cache = self._bounded if process.chance(0.15) else self._cache
        floors = {(cache.name, key): checker.floor((cache.name, key)) for key in keys}
        calls, values = tap_calls(), {}
        if len(keys) > 1:
            values = await cache.get_many(keys)
        elif process.chance(0.8 if cache._near else 0.5):
            values[keys[0]] = await cache.get(keys[0])
        else:
            with contextlib.suppress(KeyError):
                values[keys[0]] = (await cache.get_with_meta(keys[0])).value
        if not calls:
            process.reach("near_hit")
        elif cache._near and type(calls[-1].result) is Entry and calls[-1].name is None:
            process.reach("near_bypass")
        for name, floor in floors.items():
            entry = self._entry_of(cache, name, values.get(name[1]), calls)
            if entry is None:
                continue
            if cache is self._bounded:
                checker.bounded(process.name, name, began, entry)
                continue
            checker.read(process.name, name, floor, entry)
            if not entry.version:
                checker.note_miss(process.name, name, began)

    def _entry_of(
        self, cache: AsyncCache, name: Name, value: bytes | None, calls: list[Any]
    ) -> Entry | None:
        """Find the version of a value. None if it was a hit, and its line has gone since."""
        if value is None:
            return Entry(0, b"", "I")
        sources: list[Any] = []
        for call in calls:
            sources += call.result.entries if type(call.result) is Entries else [call.result]
        if cache._lru is not None:
            sources.append(cache._lru.lines.get(name))
        for source in sources:
            if getattr(source, "value", None) == value:
                return Entry(source.version, value, source.state)
        if not (cache._near and calls):
            raise Violation(f"{self._process.name} reads {value!r} of {name}, which nobody sent")
        return None

    async def write(self, *keys: str) -> None:
        checker = self._checker
        floors = {key: checker.floor((self._cache.name, key)) for key in keys}
        calls = tap_calls()
        if len(keys) > 1 and EXPIRING not in keys:
            await self._write_batch(keys)
        else:
            await self._draw_write(keys[0])
        for call in calls:
            if type(result := call.result) is Cleared:
                checker.cleared(call.group, result.version)
            elif type(result) is WrittenMany:
                self._process.reach("bulk_write")
                heads = dict(result.heads)
                for version, single in enumerate(call.operation.singles(), result.version):
                    written = Written(True, version, head=heads.get(single.key))
                    self._check_write(single, written, floors[single.key])
            elif isinstance(result, Written | Incremented):
                self._check_write(call.operation, result, floors[call.operation.key])

    def _check_write(self, write: Any, result: Written | Incremented, floor: float) -> None:
        name = (write.cache, write.key)
        if isinstance(result, Incremented):
            self._wrote(name, floor, result.version, b"%d" % result.value)
            return
        self._checker.check_head(write, result)
        if result.head:
            self._process.reach("head_reported")
        if result.done:
            least = 0 if type(write) is Touch else floor  # A touch keeps the version.
            self._wrote(name, least, result.version, getattr(write, "value", None))

    async def _write_batch(self, keys: tuple[str, ...]) -> None:
        process, cache, checker = self._process, self._cache, self._checker
        may_delete = checker.mode.durable or not process.scenario.options.strict
        if may_delete and process.chance(0.25):
            checker.deleting.update((cache.name, key) for key in keys)
            await cache.delete_many(keys)
        else:
            uniques = {key: process.random.getrandbits(40) for key in keys}
            await cache.set_many({key: self._value(key, n) for key, n in uniques.items()})

    def _value(self, key: str, unique: int) -> bytes:
        value = b"v%x" % unique
        if self._checker.mode == ROOMY_CACHE:  # so that many writes of an existing key need room
            value += b"." * (unique % PADDING_MAX)
        if unique % 3 == 0:
            value = HEAD_MARK + unique.to_bytes(5)
            self._checker.heads[value] = key
        return value

    def _draw_write(self, key: str) -> Awaitable[object]:
        process, cache, checker = self._process, self._cache, self._checker
        draw, unique = process.random.random(), process.random.getrandbits(40)
        value = self._value(key, unique)
        if key == EXPIRING:
            ttl = process.random.uniform(1e-6, 2)
            if 0.5 < draw <= 0.8:
                return self._update_expiring(value)
            if draw > 0.8:
                return cache.incr(key, unique, ttl=ttl)
            return cache.touch(key, ttl) if draw < 0.2 else cache.set(key, value, ttl=ttl)
        if draw < 0.15 and process.scenario.options.strict and not checker.mode.durable:
            return cache.set(key, value)  # a deletion would excuse every later miss
        if draw < 0.02:
            checker.deleting.update((cache.name, each) for each in KEYS)
            return cache.clear()
        if draw < 0.15:
            checker.deleting.add((cache.name, key))
            return cache.delete(key) if draw < 0.1 else cache._take(key)  # the sync API's `pop`
        if draw < 0.25:
            version = int(checker.known.get((cache.name, key), 0))
            return cache.replace(key, value) if draw < 0.17 else cache.cas(key, value, version)
        if draw < 0.3:
            return cache.add(key, value)
        if draw < 0.35 and process.scenario.caches.lines == 1:
            return cache.incr(key, unique)
        return cache.set(key, value)

    async def _update_expiring(self, value: bytes) -> None:
        """Every other write of this key gives it an expiry, so it must never be without one."""
        process, cache = self._process, self._cache
        version = int(self._checker.known.get((cache.name, EXPIRING), 0))
        with contextlib.suppress(KeyError):  # It has expired.
            if not version or await cache.cas(EXPIRING, value, version) is None:
                return
            line = cache._lru.lines.get((cache.name, EXPIRING)) if cache._lru is not None else None
            is_kept_for_ever = line is not None and line.version and line.until == FOREVER
            if is_kept_for_ever or await cache.ttl(EXPIRING) is None:
                raise Violation(f"{process.name} has removed the expiry in {cache.name} by a cas")
            process.reach("expiry_kept")

    def _wrote(self, name: Name, floor: float, version: int, value: bytes | None) -> None:
        self._checker.note_stored(name)
        self._checker.wrote(name, floor, version, value)
        if self._checker.store is not None:
            self._process.reach("external_store")
        if not self._checker.mode.durable and self._process.scenario.deployment.node_delay_s > 0.05:
            self._process.reach("slow_volatile_write")
