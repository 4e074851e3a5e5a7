"""Clients create and delete fences and caches' settings, while others use them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from .....clients.errors import SettingsDiffer, StaleToken
from .....protocols.coordination import fences, table
from .....protocols.mesi.messages import Configure
from ..violation import Violation
from .process import Process

FENCES = (*(f"orders/{number}" for number in range(9)), "report")
CACHES = ("passing-a", "passing-b")


@contextlib.contextmanager
def few_fences() -> Iterator[None]:
    """Lets a run fill the table, and merge deleted fences into their floors."""
    real = table.FENCES_MAX, fences.DELETED_MAX
    table.FENCES_MAX, fences.DELETED_MAX = 8, 2
    try:
        yield
    finally:
        table.FENCES_MAX, fences.DELETED_MAX = real


def start(process: Process) -> None:
    scenario = process.scenario
    # Some calls are meant to fail, which a strict run forbids.
    if scenario.options.strict or scenario.stream("deletions").random() >= 0.25:
        return
    process.repeat(lambda: _use_fence(process), 0.2)
    if scenario.caches.enabled:
        process.repeat(lambda: _use_cache(process), 0.3)


async def _use_fence(process: Process) -> None:
    name, passed = process.random.choice(FENCES), process.checkers.fence_tokens
    if process.chance(0.3):
        whole = process.chance(0.1)
        if await process.client.fence("orders/" if whole else name).delete(prefix=whole):
            process.reach("fence_deleted")
        return
    floor = passed[name]
    token = max(1, floor + process.random.randint(-2, 3))
    with contextlib.suppress(StaleToken):
        await process.client.fence(name).check(token)
        if token < floor:
            raise Violation(f"token {token} passes the fence {name!r} after {floor}")
        passed[name] = max(token, passed[name])


async def _use_cache(process: Process) -> None:
    """`NodeCacheChecker` checks that the partitions agree in the end."""
    source, written = process.random, process.checkers.written_versions
    cache = process.client.cache(source.choice(CACHES))
    if process.chance(0.3):
        if await cache.delete_settings():
            process.reach("settings_deleted")
    elif process.chance(0.5):
        with contextlib.suppress(SettingsDiffer):
            await process.request("mesi", Configure(cache.name, False, 0, 1), 1)
    else:
        key = source.choice("klm")
        floor = written[cache.name, key]
        version = await cache.set(key, b"", ttl=0.3)
        if version <= floor:
            raise Violation(f"{key!r} of {cache.name!r} gets version {version} after {floor}")
        written[cache.name, key] = max(version, written[cache.name, key])
