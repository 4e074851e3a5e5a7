"""The `max_bytes` of a cache that must evict, but whose program names no size.

A fixed size would be too large for a small node, where writes would get `Full` before any eviction.
So the client that creates the cache derives it from a node's memory, however full that is then.
It is stored like any other `max_bytes`.
"""

from __future__ import annotations

import enum
import json

from ...protocols.mesi import messages as mesi
from ..core.cache.reads import ReadRequest
from ..errors import expect
from ..runtime.channel import Channel
from .requests import has_redis_store

MEMORY_DIVISOR = 4
"""Leaves most of a node's memory to queues and other caches."""


class Size(enum.Enum):
    FOLLOWS_MEMORY = enum.auto()
    """As `max_bytes`: accept the stored settings, or create the cache with `default_size`."""


async def default_size(channel: Channel, least: int) -> int | None:
    """Return None for a Redis store, in which the nodes cannot evict."""
    response = await channel.request(ReadRequest(operation=mesi.GetCacheStats()), True)
    status = json.loads(expect(response, mesi.CacheStats).status)
    if await has_redis_store(channel):
        return None
    memory = status["memory"]
    limit = memory["limit_bytes"] or memory.get("pool_bytes") or memory["default_limit_bytes"]
    most = mesi.VOLATILE_BYTES
    return max(least, min(most, limit // MEMORY_DIVISOR or most))
