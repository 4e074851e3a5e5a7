"""Clients add to the same bounded counts, of every kind, and repeat the additions that have ids."""

from __future__ import annotations

from collections.abc import Awaitable

from .....clients.cache.counts import Count
from .....protocols.mesi.messages import CheckCount
from ..checkers.counts import BRIEF, BRIEF_S, KINDS, LONG_S, MAXIMUM, PLAIN, SLIDING, CountChecker
from .cache_tap import open_cache, tap_calls
from .process import Process

PACE_S = 0.05


def start(process: Process) -> None:
    for checker in process.checkers.counts:
        if process.chance(0.7 if checker.mode.durable else 0.2):
            process.repeat(CountUser(process, checker).step, PACE_S, cancels=0.0)


class CountUser:
    def __init__(self, process: Process, checker: CountChecker) -> None:
        self._process = process
        self._checker = checker
        self._cache = open_cache(process, checker.mode, near=process.random.choice((0, 4)))

    async def step(self) -> None:
        process, checker = self._process, self._checker
        kind = process.random.choice(KINDS)
        if process.chance(0.15):
            key, began = checker.key(kind), process.scheduler.now
            checker.saw(kind, key, began, (await self._count(kind, key, by=0)).total)
            return
        addition = checker.begin(kind)
        for repeat in range(process.random.randint(1, 2) if kind == PLAIN else 1):
            calls = tap_calls()
            call = self._count(kind, addition.key, by=1, id=b"%d" % addition.number)
            if (count := await process.attempt(call, cancels=0.1)) is None:
                continue
            checker.end(addition, count)
            if count and repeat:
                process.reach("count_repeated")
            if not count and type(calls[-1].operation) is CheckCount:
                process.reach("count_refused_by_read")

    def _count(self, kind: str, key: str, by: int, id: bytes | None = None) -> Awaitable[Count]:
        if kind == PLAIN:
            return self._cache.count(key, by, maximum=MAXIMUM[kind], id=id)
        window_s = BRIEF_S if kind == BRIEF else LONG_S
        return self._cache.count_recent(
            key, by, maximum=MAXIMUM[kind], window=window_s, sliding=kind == SLIDING
        )
