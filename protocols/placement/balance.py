"""Evens out the ring's placement.

The ring bounds a node's load from above only: of nine nodes, one may get five replicas and another
one. Here replicas move from the fullest nodes to the emptiest, and then each partition gets the
preferred leader that makes the leaderships even too. Like the ring, the result must be the same on
every machine and in every release.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache

from ..records import NodeId
from .ring import Placement, place, point


@lru_cache(maxsize=8)
def place_evenly(nodes: tuple[NodeId, ...], partitions: int, replication: int) -> Placement:
    """As `ring.place`, but the nodes' replicas differ by at most one, and so do their leaderships
    wherever the replicas allow it."""
    rows = [list(row) for row in place(nodes, partitions, replication)]
    if nodes:
        _spread_replicas(rows, sorted(nodes))
        _spread_leaders(rows, sorted(nodes))
    return tuple(map(tuple, rows))


def choose_leaders(placement: Placement, avoiding: Collection[NodeId]) -> Placement:
    """The same replicas with even leaderships, and with the nodes that avoid leading last."""
    willing = [[node for node in row if node not in avoiding] or list(row) for row in placement]
    _spread_leaders(willing, sorted({node for row in willing for node in row}))
    return tuple(
        (*first, *(node for node in row if node not in first))
        for first, row in zip(willing, placement, strict=True)
    )


def _spread_replicas(rows: list[list[NodeId]], nodes: list[NodeId]) -> None:
    held = {node: sum(node in row for row in rows) for node in nodes}
    least, remainder = divmod(sum(held.values()), len(nodes))
    most = least + bool(remainder)
    # This order does not depend on the members, so most moves stay the same when those change.
    candidates = sorted(
        (point(f"{node} takes {index + 1}"), node, index)
        for node in nodes
        if held[node] < most
        for index in range(len(rows))
    )
    for keep, fill in ((most, least), (least, least), (most, most)):
        for _, taker, index in candidates:
            row = rows[index]
            if held[taker] < fill and taker not in row:
                giver = next((node for node in reversed(row) if held[node] > keep), None)
                if giver is not None:
                    row[row.index(giver)] = taker
                    held[giver] -= 1
                    held[taker] += 1


def _spread_leaders(rows: list[list[NodeId]], nodes: list[NodeId]) -> None:
    """Pass leaderships along chains of partitions until none would help (a semi-matching)."""
    led = {node: [row for row in rows if row[0] == node] for node in nodes}
    # The remainder goes to nodes with fewer replicas, and then to the last by name: the first five
    # vote in group 0 from bootstrap on.
    rank = {node: (sum(node in row for row in rows), -n) for n, node in enumerate(nodes)}
    improved = True
    while improved:
        improved = False
        for giver in nodes:
            reached = _reach(giver, led)
            taker = min(reached, key=lambda node: (len(led[node]), rank[node]))
            if (len(led[taker]) + 1, rank[taker]) >= (len(led[giver]), rank[giver]):
                continue
            improved = True
            while taker != giver:
                row = reached[taker]
                previous = row[0]
                led[previous] = [other for other in led[previous] if other is not row]
                led[taker].append(row)
                row.remove(taker)
                row.insert(0, taker)
                taker = previous


def _reach(giver: NodeId, led: dict[NodeId, list[list[NodeId]]]) -> dict[NodeId, list[NodeId]]:
    """The nodes to which `giver` can pass a leadership, each with the partition that it gets."""
    reached: dict[NodeId, list[NodeId]] = {giver: []}
    queue = [giver]
    for node in queue:
        for row in led[node]:
            for follower in row[1:]:
                if follower not in reached:
                    reached[follower] = row
                    queue.append(follower)
    return reached
