"""Tells whether the parts of a large value fit in their cache, before any is written.

Each partition has an equal share of `max_bytes`, and a part's name selects its partition. Parts
beyond a share would evict other entries and then each other, only for the write to be refused.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from ....protocols.mesi.messages import GetSettings, Settings, VolatileRoom
from ....protocols.mesi.state.table import memory_needed
from ....protocols.placement.ring import partition_of
from ...cache.cache import AsyncCache
from ...cache.requests import broadcast
from ...core.cache.near_writes import partition_key

SAMPLES = 16
"""A value that fits in none of so many placements would displace much of the cache."""


class Room(NamedTuple):
    cache: str
    partitions: int
    share_bytes: int

    def holds(self, sizes: Mapping[str, int]) -> bool:
        """Whether entries with these names and sizes can be stored together."""
        return self.most_in_one(sizes) <= self.share_bytes

    def most_in_one(self, sizes: Mapping[str, int]) -> int:
        """The memory that they take in the partition that gets most."""
        groups = [partition_of(partition_key((self.cache, key)), self.partitions) for key in sizes]
        return _most_in_one(groups, sizes)

    def is_ample(self, sizes: Mapping[str, int]) -> bool:
        """Whether they fit under many names. The samples are fixed, so the answer is too."""
        draw, groups = random.Random(0).choices, range(self.partitions)
        placements = (draw(groups, k=len(sizes)) for _ in range(SAMPLES))
        return any(_most_in_one(one, sizes) <= self.share_bytes for one in placements)


def _most_in_one(groups: list[int], sizes: Mapping[str, int]) -> int:
    used: Counter[int] = Counter()
    for group, (key, size) in zip(groups, sizes.items(), strict=True):
        used[group] += memory_needed(key, b"") + size
    return max(used.values())


async def room_of(cache: AsyncCache) -> Room | None:
    """None if the cache evicts nothing. Another process may have set its `max_bytes`."""
    channel = cache._channel
    partitions = await broadcast(channel, GetSettings(cache.name))
    is_volatile = all(type(one) is Settings and not one.durable for one in partitions)
    if is_volatile and not partitions[0].share_bytes:
        partitions = await broadcast(channel, GetSettings(cache.name, or_room=True))
    if rooms := [one.bytes for one in partitions if type(one) is VolatileRoom]:
        # A node's partitions borrow from each other, so they count as one.
        return Room(cache.name, 1, sum(rooms)) if len(rooms) == len(partitions) else None
    shares = [one.share_bytes for one in partitions if type(one) is Settings]
    return Room(cache.name, len(partitions), max(shares)) if any(shares) else None
