"""Watches keys of all caches. A watch must never go back, and must arrive at the last value."""

from __future__ import annotations

import asyncio

from .....clients.core.cache.plugin import node_read
from .....clients.errors import expect
from .....protocols.mesi.messages import Entry
from ..checkers.cache import EXPIRING, HOT_KEYS
from ..mix import CacheMode
from ..violation import Violation
from .cache_tap import open_cache
from .process import Process

COMPARE_S = 0.2

ARRIVAL_S = 15.0
"""Without faults, a watch has a value within this time, even if its notification is lost."""


def start(process: Process) -> None:
    for mode in process.scenario.caches.modes:
        keys = ("w0", "w1") if mode.write_back else (*HOT_KEYS, EXPIRING)
        for key in process.random.choices(keys, k=process.random.choice((0, 1, 2))):
            process.spawn(Watch(process, mode, key).run())


class Watch:
    def __init__(self, process: Process, mode: CacheMode, key: str) -> None:
        self._process = process
        self._checker = process.checkers.caches[mode.name]
        self._name = (mode.name, key)
        self._entries = open_cache(process, mode)._watch_entries(key)
        self._pace_s = process.random.choice((0.0, 0.0, 0.3))
        self._version: int | None = None
        self._highest = 0

    async def run(self) -> None:
        process = self._process
        while not process.may_use_new_features:
            if process.finishing:
                return
            await process.rest()
        following = process.spawn(self._follow())
        while not process.finishing:
            await process.linger(ARRIVAL_S)
        await self._await_arrival()
        following.cancel()

    async def _follow(self) -> None:
        while True:
            await self._process.attempt(self._take(), cancels=0.05)
            if self._pace_s:
                await self._process.rest(self._pace_s)

    async def _take(self) -> None:
        """Each value is also a linearizable read that began when it was asked for."""
        who, name, checker = self._process.name, self._name, self._checker
        floor = checker.floor(name)
        entry = await anext(self._entries)
        checker.read(who, name, floor, entry)
        is_older = 0 < entry.version <= self._highest and not checker.has_store_lost_data
        if is_older or entry.version == self._version:
            raise Violation(f"{who}'s watch of {name} goes back to version {entry.version}")
        if self._version is not None:
            self._process.reach("watched_change")
        self._version, self._highest = entry.version, max(self._highest, entry.version)

    async def _await_arrival(self) -> None:
        """Wait until the watch has yielded the key's last version. Raise if it stays behind."""
        process, stored, since_s = self._process, None, 0.0
        while not self._checker.has_store_lost_data or self._version != 0:
            await asyncio.sleep(COMPARE_S)
            version = await process.attempt(self._stored_version())
            if version is not None and version == self._version:
                return
            if version is None or version != stored or process.checkers.healed_s is None:
                stored, since_s = version, process.scheduler.now
            elif process.scheduler.now > since_s + ARRIVAL_S:
                text = f"stays at version {self._version}, but the key has {stored}"
                raise Violation(f"{process.name}'s watch of {self._name} {text}")

    async def _stored_version(self) -> int:
        read = node_read(*self._name, bounded=False)
        return expect(await self._process.host.driver.request(read, True), Entry).version
