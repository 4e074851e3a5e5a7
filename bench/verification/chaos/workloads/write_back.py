"""Write-back workload: one client counts up a key, and the others read it.

Each client's first task writes, in a durable and a volatile cache. A forked child continues with
its parent's keys, so the values come from the clock.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Sequence

from .....clients.cache.cache import AsyncCache
from .....clients.errors import CoterieError
from ...histories.history import Record, by_key
from ...histories.store_losses import Loss
from ...histories.write_back import stale_read, stale_read_between
from ...programs.write_back import read, write
from ..log import now
from .base import CheckResult, Work, Workload

DURABLE, VOLATILE = "back", "back-volatile"


class WriteBackWorkload(Workload):
    finishes = True

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        histories = by_key(records)
        counts = Counter(
            "set local"
            if one.action == "set" and one.result == 0
            else f"{one.action} {one.outcome}"
            for one in records
        )
        result = CheckResult(len(histories), len(records), counts=dict(counts))
        for key, history in histories.items():
            volatile = key.startswith(VOLATILE)
            if (
                text := stale_read(history, True)
                if volatile
                else stale_read_between(history, losses)
            ):
                result.failures.append((key, text, ""))
        return result

    async def work(self, work: Work) -> None:
        if work.task == 0:
            await _write(work)
        while work.running:
            await _read_all(work, 20)

    async def finish(self, work: Work) -> None:
        await _read_all(work, 1)


def _caches(work: Work, near: int) -> list[AsyncCache]:
    return [
        work.client.cache(
            f"{name}/{work.config.round}",
            near=near,
            write_back=near > 0 and work.task == 0,
            durable=name == DURABLE,
        )
        for name in (DURABLE, VOLATILE)
    ]


def _own_key(work: Work, cache: AsyncCache) -> str:
    return work.cache_key(cache.name, work.config.name)


async def _write(work: Work) -> None:
    caches = _caches(work, 10)
    while work.running:
        flush = work.source.random() < 0.03
        await _step(work, work.source.choice(caches), 0 if flush else now())
        await work.rest(0.01)
    for cache in caches:
        await _step(work, cache, 0)


async def _step(work: Work, cache: AsyncCache, value: int) -> None:
    """Set the value, or flush if it is 0."""
    with contextlib.suppress(CoterieError):
        await write(work.log, work.process, cache, _own_key(work, cache), value)


async def _read_all(work: Work, times: int) -> None:
    """Read the other clients' keys."""
    for cache in _caches(work, work.source.choice((0, 10))):
        await work.rest(0.02)
        with contextlib.suppress(CoterieError):
            for key in [key async for key in cache if key != _own_key(work, cache)] * times:
                await read(work.log, work.process, cache, key)
                await work.rest(0.05)
                if times > 1 and not work.running:
                    return
