"""The hash ring that assigns partitions to nodes.

The result must be the same on every machine and in every release. Consistent hashing (Karger et
al., 1997) keeps most replicas in place when the nodes change. Bounded loads (Mirrokni, Thorup,
Zadimoghaddam, 2016) spread the few partitions evenly.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import TypeAlias

from ..records import GroupId, NodeId

VIRTUAL_NODES = 100
LOAD = 1.25
"""A node gets at most this multiple of the average number of replicas and leaderships."""

Placement: TypeAlias = tuple[tuple[NodeId, ...], ...]
"""The nodes of partitions 1, 2, …, each with its preferred leader first."""


@lru_cache(maxsize=8)
def place(nodes: tuple[NodeId, ...], partitions: int, replication: int) -> Placement:
    """Up to `replication` nodes for each partition."""
    if not nodes:
        return ((),) * partitions
    size = min(replication, len(nodes))
    copies_max = math.ceil(LOAD * partitions * size / len(nodes))
    primaries_max = math.ceil(LOAD * partitions / len(nodes))
    copies = dict.fromkeys(sorted(nodes), 0)
    primaries = dict(copies)
    ring = _ring(list(copies))
    placement = []
    for partition in range(1, partitions + 1):
        chosen: list[NodeId] = []
        full: list[NodeId] = []
        for node in _clockwise(ring, point(f"partition {partition}"), len(copies)):
            (chosen if copies[node] < copies_max else full).append(node)
            if len(chosen) == size:
                break
        # If too few nodes are under the bound, use the least loaded of the others.
        chosen += sorted(full, key=lambda node: copies[node])[: size - len(chosen)]
        primary = next(
            (node for node in chosen if primaries[node] < primaries_max),
            min(chosen, key=lambda node: primaries[node]),
        )
        primaries[primary] += 1
        for node in chosen:
            copies[node] += 1
        placement.append((primary, *(node for node in chosen if node != primary)))
    return tuple(placement)


@lru_cache(maxsize=16_384)
def partition_of(key: str, partitions: int) -> GroupId:
    """The partition of 1 … `partitions` that a queue's name or a cache key belongs to."""
    return 1 + point(key) % partitions


def point(text: str) -> int:
    """The position of a text on the ring."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")


def _ring(nodes: Sequence[NodeId]) -> list[tuple[int, NodeId]]:
    return sorted(
        (point(f"{node}#{number}"), node) for node in nodes for number in range(VIRTUAL_NODES)
    )


def _clockwise(
    ring: Sequence[tuple[int, NodeId]], start_point: int, count: int
) -> Iterator[NodeId]:
    """The distinct nodes from a point on, nearest first."""
    start = bisect_right(ring, (start_point, "\U0010ffff"))
    met: dict[NodeId, None] = {}
    for position in range(len(ring)):
        node = ring[(start + position) % len(ring)][1]
        if node not in met:
            met[node] = None
            yield node
            if len(met) == count:
                return
