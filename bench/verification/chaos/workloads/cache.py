"""Cache workload: get, set, add, cas, incr, delete and batches, with and without a near cache.

A key is written for only `EPOCH_S`, which keeps its history short enough to search. It is read
until the round ends, so that a later loss is detected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from .....clients.cache.bulk_writes import FEW_KEYS
from .....clients.errors import CoterieError, Indeterminate, Unavailable
from ...histories.history import Record, Value, by_key
from ...histories.models import Register, VolatileRegister
from ...histories.store_losses import Loss, between, wrong_read
from ...histories.window import within
from ..log import now
from .base import CheckResult, Work, Workload
from .checking import FAILURES_MAX, outcomes, pictures, search

KEYS, NUMBERS = 5, 2
"""Keys of an epoch, and how many of them are counters."""

EPOCH_S = 3.0

BATCHES = 0.1
"""The part of the steps that name several keys."""


class CacheWorkload(Workload):
    finishes = True
    durable = True

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        # Each round uses new keys, so no state carries over.
        checked = CheckResult(operations=len(records), counts=outcomes(records))
        model = Register() if self.durable else VolatileRegister()
        for key, own in by_key(records).items():
            if not losses or not self.durable:  # Volatile values are not in the store.
                search(checked, own, model, model.initial())
                continue
            if (violation := wrong_read(own, losses)) and len(checked.failures) < FAILURES_MAX:
                checked.failures += pictures(key, [violation])
            for number, (start, end) in enumerate(between(losses)):
                if part := within(own, start, end):
                    search(checked, part, model, model.anything() if number else model.initial())
        return checked

    async def work(self, work: Work) -> None:
        one = Task(work, self.durable)
        # A forked child begins with the lines that its parent read last.
        warms = work.config.api == "fork" and work.task == 0
        if warms:
            await one.get_current()
        while work.running:
            await one.step()
            await work.rest(0.02)
        if warms:
            await one.get_current()

    async def finish(self, work: Work) -> None:
        """Read every key of the round once more."""
        one = Task(work, self.durable)
        for epoch in range(one.epoch() + 1):
            await asyncio.gather(*(one.get(epoch, number) for number in range(KEYS)))


class VolatileWorkload(CacheWorkload):
    durable = False


def _found(number: int, value: bytes | None) -> dict[str, Any] | None:
    """The result of a read, as `Register` takes it."""
    if value is None:
        return None
    return {"value": int(value) if number < NUMBERS else value.decode()}


class Task:
    """One task's operations. It remembers the last version it saw of each key, for cas."""

    def __init__(self, work: Work, durable: bool) -> None:
        self._work = work
        client: Any = work.client
        near = work.config.mix.near if work.config.part % 2 or work.config.api == "fork" else 0
        self._name = "chaos" if durable else "volatile"
        self._cache = client.cache(self._name, near=near, durable=durable)
        self._seen: dict[str, int] = {}

    def epoch(self) -> int:
        return int((now() - self._work.config.began) / 1e9 // EPOCH_S)

    def _key(self, epoch: int, number: int) -> str:
        return self._work.cache_key(self._name, f"{self._work.config.round}/{epoch}/{number}")

    async def step(self) -> None:
        source, epoch = self._work.source, self.epoch()
        if epoch and source.random() < 0.2:
            await self.get(source.randrange(epoch), source.randrange(KEYS))
            return
        if source.random() < BATCHES:
            await (self._get_many(epoch) if source.random() < 0.5 else self._write_many(epoch))
            return
        number = source.randrange(KEYS)
        if source.random() < 0.5:
            await self.get(epoch, number)
        elif number < NUMBERS:
            await self._incr(self._key(epoch, number))
        else:
            await self._write(self._key(epoch, number))

    async def get_current(self) -> None:
        for number in self._work.source.sample(range(KEYS), KEYS):
            await self.get(self.epoch(), number)

    async def get(self, epoch: int, number: int) -> None:
        key = self._key(epoch, number)
        with self._work.attempt(key, "get") as record:
            value, version = await self._read(key)
            result = _found(number, value)
            if result is not None and version is not None:
                result["version"] = self._seen[key] = version
            self._work.log.done(record, result)

    async def _get_many(self, epoch: int) -> None:
        work, keys = self._work, [self._key(epoch, number) for number in range(KEYS)]
        records = [work.begin(key, "get") for key in keys]
        try:
            values = await self._cache.get_many(keys)
        except CoterieError as error:
            for record in records:
                work.log.failed(record, error)
            return
        for number, (key, record) in enumerate(zip(keys, records, strict=True)):
            work.log.done(record, _found(number, values.get(key)))

    async def _write_many(self, epoch: int) -> None:
        """Unchecked keys make the batch large enough for bulk writes."""
        work = self._work
        values = {self._key(epoch, number): work.unique() for number in range(NUMBERS, KEYS)}
        keys = [*values, *(work.cache_key(self._name, f"padding/{n}") for n in range(FEW_KEYS))]
        work.source.shuffle(keys)
        if work.source.random() < 0.25:
            records = [work.begin(key, "delete") for key in values]
            write = self._cache.delete_many(keys)
        else:
            records = [work.begin(key, "set", value=value) for key, value in values.items()]
            write = self._cache.set_many({key: values.get(key, "").encode() for key in keys})
        try:
            await write
        except CoterieError as error:
            # Only `Unavailable` promises that no key was written.
            outcome = error if isinstance(error, Unavailable) else Indeterminate(str(error))
            for record in records:
                work.log.failed(record, outcome)
            return
        for record in records:
            work.log.done(record, None)

    async def _read(self, key: str) -> tuple[bytes | None, int | None]:
        """Only `get` takes the fast paths, and only `get_with_meta` shows the version."""
        if self._work.source.random() < 0.5:
            return await self._cache.get(key), None
        try:
            entry = await self._cache.get_with_meta(key)
        except KeyError:
            return None, None
        return entry.value, entry.version

    async def _incr(self, key: str) -> None:
        by = self._work.source.randint(1, 3)
        await self._call(key, "incr", lambda: self._cache.incr(key, by), by=by)

    async def _write(self, key: str) -> None:
        value = self._work.unique()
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
        with self._work.attempt(key, action, **arguments) as record:
            result = await call()
            self._work.log.done(record, result)
            if action in ("set", "cas") and result is not None:
                self._seen[key] = result
