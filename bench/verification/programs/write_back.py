"""Writes and reads a rising number, for the checks of `histories/write_back.py`."""

from __future__ import annotations

from ....clients.cache.cache import AsyncCache
from ....clients.errors import DirtyLost
from ..histories.history import Record
from .recorder import Recorder


async def write(log: Recorder, process: str, cache: AsyncCache, key: str, value: int) -> Record:
    """Set the value, or flush if it is 0."""
    record = log.begin(process, f"{cache.name}/{key}", "set" if value else "flush", value=value)
    try:
        with log.failures_of(record):
            version = await (cache.set(key, b"%d" % value) if value else cache.flush())
    except DirtyLost:
        log.refused(record)
        log.done(log.begin(process, record.key, "lost"))
        raise
    return log.done(record, version)


async def read(log: Recorder, process: str, cache: AsyncCache, key: str) -> Record:
    record = log.begin(process, f"{cache.name}/{key}", "get")
    value = await cache.get(key)
    return log.done(record, value and int(value))
