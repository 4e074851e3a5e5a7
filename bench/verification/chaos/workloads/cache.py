"""Cache workload: get, set, add, cas, incr and delete, with and without a near cache.

A key is written for only `EPOCH_S`, which keeps its history short enough to search. It is read
until the round ends, so that a later loss is detected.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .....clients.errors import CoterieError
from ...histories.history import Record, Value
from ...histories.models import Register, VolatileRegister
from ..log import now
from .base import CheckResult, Work
from .checking import ModelChecker

KEYS, NUMBERS = 5, 2
"""Keys of an epoch, and how many of them are counters."""

EPOCH_S = 3.0
NEAR = 50


class CacheWorkload:
    durable = True

    def __init__(self) -> None:
        model = Register() if self.durable else VolatileRegister()
        # Each round uses new keys, so no state carries over.
        self._checker = ModelChecker(model, lambda state, records: state, late=False)

    def check(self, records: Sequence[Record]) -> CheckResult:
        return self._checker.check(records)

    async def work(self, work: Work) -> None:
        one = Task(work, self.durable)
        while work.running:
            await one.step()
            await work.rest(0.02)

    async def finish(self, work: Work) -> None:
        """Read every key of the round once more."""
        one = Task(work, self.durable)
        for epoch in range(one.epoch() + 1):
            for number in range(KEYS):
                await one.get(epoch, number)


class VolatileWorkload(CacheWorkload):
    durable = False


class Task:
    """One task's operations. It remembers the last version it saw of each key, for cas."""

    def __init__(self, work: Work, durable: bool) -> None:
        self._work = work
        client: Any = work.client
        near = NEAR if work.config.part % 2 else 0
        self._cache = client.cache("chaos" if durable else "volatile", near=near, durable=durable)
        self._seen: dict[str, int] = {}
        self._number = 0

    def epoch(self) -> int:
        return int((now() - self._work.config.began) / 1e9 // EPOCH_S)

    def _key(self, epoch: int, number: int) -> str:
        return f"{self._work.config.round}/{epoch}/{number}"

    async def step(self) -> None:
        source, epoch = self._work.source, self.epoch()
        if epoch and source.random() < 0.2:
            await self.get(source.randrange(epoch), source.randrange(KEYS))
            return
        number = source.randrange(KEYS)
        if source.random() < 0.5:
            await self.get(epoch, number)
        elif number < NUMBERS:
            await self._incr(self._key(epoch, number))
        else:
            await self._write(self._key(epoch, number))

    async def get(self, epoch: int, number: int) -> None:
        key = self._key(epoch, number)
        asked = self._work.begin(key, "get")
        result: Value = None
        try:
            entry = await self._cache.get_with_meta(key)
        except KeyError:
            pass
        except CoterieError as error:
            self._work.log.failed(asked, error)
            return
        else:
            value = entry.value.decode()
            result = {
                "value": int(value) if number < NUMBERS else value,
                "version": entry.version,
            }
            self._seen[key] = entry.version
        self._work.log.done(asked, result)

    async def _incr(self, key: str) -> None:
        by = self._work.source.randint(1, 3)
        await self._call(key, "incr", lambda: self._cache.incr(key, by), by=by)

    async def _write(self, key: str) -> None:
        self._number += 1
        value = f"{self._work.process}/{self._number}"
        body, cache, draw = value.encode(), self._cache, self._work.source.random()
        version = self._seen.get(key)
        if draw < 0.15:
            await self._call(key, "delete", lambda: cache.delete(key))
        elif draw < 0.3:
            await self._call(key, "add", lambda: cache.add(key, body), value=value)
        elif draw < 0.6 and version is not None:
            await self._call(
                key, "cas", lambda: cache.cas(key, body, version), value=value, version=version
            )
        else:
            await self._call(key, "set", lambda: cache.set(key, body), value=value)

    async def _call(self, key: str, action: str, call: Any, **arguments: Value) -> None:
        asked = self._work.begin(key, action, **arguments)
        try:
            result = await call()
        except CoterieError as error:
            self._work.log.failed(asked, error)
            return
        self._work.log.done(asked, result)
        if action in ("set", "cas") and result is not None:
            self._seen[key] = result
