"""Clients race to write to new caches and to give them different settings."""

from __future__ import annotations

from .....clients.errors import SettingsDiffer
from .....protocols.mesi.messages import Configure, GetSettings
from .....protocols.mesi.state.settings import DURABLE, HAS_KEYS
from ..violation import Violation
from .process import Process

NAME_S = {"contested": 1.5, "split": 5.0}
"""All clients use the same name of each kind for this long."""


def start(process: Process) -> None:
    scenario = process.scenario
    # Its conflicts are meant to fail, which a strict run forbids.
    if scenario.caches.enabled and not scenario.options.strict and process.chance(0.6):
        process.repeat(lambda: _step(process), 0.15)


async def _step(process: Process) -> None:
    """A "contested" cache is declared at partition 1 and never shows two settings. A "split" one is
    declared at another partition, as by an interrupted old client, and may become durable."""
    source, partitions = process.random, len(process.checkers.partitions)
    contested = process.chance(0.5)
    kind = "contested" if contested else "split"
    cache = f"{kind}-{int(process.scheduler.now / NAME_S[kind])}"
    if process.chance(0.2):
        await process.client.cache(cache).set(source.choice("klmn"), b"", ttl=1)
        return
    configure = Configure(cache, False, source.choice((0, 700)), 1)
    operation, group = source.choice((configure, GetSettings(cache))), source.randint(1, partitions)
    if operation is configure:
        group = 1 if contested else partitions
    try:
        result = await process.request("mesi", operation, group)
    except SettingsDiffer as error:
        if contested and str(error) == HAS_KEYS.text:
            process.reach("settings_refused")
        return
    if result.stored:
        seen = process.checkers.settings.setdefault((cache, 0 if contested else group), result)
        if result == DURABLE and not contested:
            process.reach("settings_repaired")
        elif result != seen and (contested or seen != DURABLE):
            raise Violation(f"group {group} has {result} for {cache!r} after {seen}")
