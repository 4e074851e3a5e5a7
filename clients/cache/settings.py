"""Stores a cache's settings in every partition, and lists caches."""

from __future__ import annotations

from typing import NamedTuple

from ...protocols.mesi import messages as mesi
from ..arguments import check_name
from ..core.cache import PLUGIN
from ..core.core import Call
from ..errors import PermissionDenied, SettingsDiffer, Unsupported, expect
from ..runtime.channel import Channel
from .requests import broadcast, partitions

DECLARED_MAX = 20_000
SHARE_MIN = 1_024
"""The least `max_bytes` per partition."""


class Wanted(NamedTuple):
    """The settings that a program gave. None accepts the stored value."""

    cache: str
    durable: bool | None
    max_bytes: int | None

    @property
    def is_default(self) -> bool:
        return self.durable is not False and not self.max_bytes


class CacheInfo(NamedTuple):
    """A cache's settings and size, from `Client.caches`.

    `bytes` counts keys and values, and `memory_bytes` adds overhead, both for one copy. `evictions`
    may start again from 0 when a home changes.
    """

    name: str
    durable: bool
    max_bytes: int | None
    keys: int
    bytes: int
    memory_bytes: int
    evictions: int


def wanted(cache: str, durable: bool | None, max_bytes: int | None) -> Wanted | None:
    if durable is not None and type(durable) is not bool:
        raise ValueError(f"durable={durable!r} must be True, False or None")
    if max_bytes is not None and (type(max_bytes) is not int or not 0 < max_bytes < 1 << 63):
        raise ValueError(f"max_bytes={max_bytes!r} must be a positive integer or None")
    return None if durable is None and max_bytes is None else Wanted(cache, durable, max_bytes)


async def declare(channel: Channel, want: Wanted) -> None:
    """Store the settings, or compare them with the stored ones. Raises `SettingsDiffer`."""
    cache, count = want.cache, len(await partitions(channel))
    results = await broadcast(channel, mesi.GetSettings(cache))
    if want.is_default and any(isinstance(result, Unsupported) for result in results):
        return  # such a cluster has only durable caches
    found = [expect(result, mesi.Settings) for result in results]
    first = found[0]
    try:
        if not first.stored:
            first = await _create(channel, want, count)
        if want.durable not in (None, first.durable) or want.max_bytes not in (
            None,
            first.max_bytes,
        ):
            raise SettingsDiffer(
                f"cache {cache!r} exists with durable={first.durable} and "
                f"max_bytes={first.max_bytes or None}; omit these arguments or use another name"
            )
        if not all(settings.stored for settings in found):
            configure = mesi.Configure(cache, first.durable, first.max_bytes, count)
            for result in await broadcast(channel, configure):
                expect(result, mesi.Settings)
    except PermissionDenied:
        pass  # a user who may only read leaves this to the first writer


async def _create(channel: Channel, want: Wanted, count: int) -> mesi.Settings:
    """Partition 1 decides between concurrent creators."""
    if want.max_bytes and want.max_bytes < count * SHARE_MIN:
        least = f"{count * SHARE_MIN}, which is {SHARE_MIN} for each partition"
        raise ValueError(f"max_bytes={want.max_bytes} must be at least {least}")
    sizes = [] if want.is_default else await broadcast(channel, mesi.Size(want.cache))
    call = Call(PLUGIN, mesi.GetSettings(want.cache), group=1)
    if not any(expect(size, mesi.Sized).count for size in sizes):
        durable = want.durable is not False
        call.operation = mesi.Configure(want.cache, durable, want.max_bytes or 0, count)
    settings = expect(await channel.request(call, True), mesi.Settings)
    if not settings.stored:
        raise SettingsDiffer(
            f"cache {want.cache!r} already holds durable keys, with no max_bytes; "
            "open it without settings and clear() it, or use another name"
        )
    return settings


async def list_caches(channel: Channel, after: str, limit: int) -> list[CacheInfo]:
    if after != "":
        check_name(after, "cache")
    if type(limit) is not int or not 1 <= limit <= mesi.READS_MAX:
        raise ValueError(f"limit={limit!r} must be an integer from 1 to {mesi.READS_MAX}")
    parts: dict[str, list[mesi.CacheUsage]] = {}
    for result in await broadcast(channel, mesi.ListCaches(after, limit)):
        for usage in expect(result, mesi.CacheList).caches:
            parts.setdefault(usage.cache, []).append(usage)
    return [_total(parts[name]) for name in sorted(parts)[:limit]]


def _total(parts: list[mesi.CacheUsage]) -> CacheInfo:
    sums = (sum(getattr(part, field) for part in parts) for field in CacheInfo._fields[3:])
    return CacheInfo(parts[0].cache, parts[0].durable, parts[0].max_bytes or None, *sums)
