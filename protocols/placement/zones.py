"""Adjusts a placement so that each group survives the loss of a zone.

It starts from where the partitions are, which at first is the ring's placement, and changes little:

1. Each replica of a leaving node gets a new node.
2. If there are enough zones, a partition's second replica in one zone moves to another.
3. Replicas move from fuller to emptier nodes, but never into another zone that has one already.

A node without a zone could be in any, so a move could put two replicas together. Steps 2 and 3
therefore wait until every node has one.

The result is replicated state, and must be the same on every machine and in every release.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ..records import VOTERS_MAX, NodeId
from .ring import Placement, point

ZONES_MIN = 3
"""With fewer, some zone has at least half of each group's voters."""


class _Move(NamedTuple):
    row: int
    giver: NodeId
    taker: NodeId


def spread(
    present: Placement, staying: Sequence[NodeId], zones: Mapping[NodeId, str], replication: int
) -> Placement:
    """`zones` also has the leaving nodes, and "" for a node without a zone."""
    layout = _Layout(present, staying, zones)
    layout.fill(min(replication, len(staying)))
    if all(zones[node] for node in staying):
        if len({zones[node] for node in staying}) >= replication:
            layout.separate()
        layout.balance(may_copy=False)
        layout.balance(may_copy=True)
    return tuple(map(tuple, layout.rows))


class _Layout:
    """The rows of a placement while they are being changed."""

    def __init__(
        self, present: Placement, staying: Sequence[NodeId], zones: Mapping[NodeId, str]
    ) -> None:
        self.rows = [[node for node in row if node in staying] for row in present]
        self._present = present
        self._zones = zones
        self._held = {
            node: [index for index, row in enumerate(self.rows) if node in row]
            for node in sorted(staying)
        }

    def fill(self, size: int) -> None:
        for index, row in enumerate(self.rows):
            while len(row) < size:
                others = [node for node in self._held if node not in row]
                taker = self._emptiest(index, self._safest(index, others))
                row.append(taker)
                self._held[taker].append(index)

    def _safest(self, index: int, nodes: list[NodeId]) -> list[NodeId]:
        """The nodes that can replace a lost replica with the least risk of a shared zone."""
        used = Counter(self._zones[node] for node in self.rows[index])
        vacated = Counter(self._zones.get(node, "") for node in self._present[index]) - used
        labelled = [node for node in nodes if self._zones[node]]
        in_vacated = [node for node in labelled if self._zones[node] in vacated]
        in_unused = [node for node in labelled if self._zones[node] not in used]
        return ((in_vacated or in_unused) if "" in used else (in_unused or in_vacated)) or nodes

    def separate(self) -> None:
        for index, row in enumerate(self.rows):
            while len(used := Counter(self._zones[node] for node in row)) < len(row):
                crowded = [node for node in reversed(row) if used[self._zones[node]] > 1]
                free = [node for node in self._held if self._zones[node] not in used]
                self._move(_Move(index, max(crowded, key=self._load), self._emptiest(index, free)))

    def balance(self, may_copy: bool) -> None:
        """Without `may_copy`, only choose other nodes for the copies that are needed anyway."""
        nodes = list(self._held)
        while nodes:
            giver = max(nodes, key=self._load)
            chains = self._search(giver, nodes, may_copy)
            taker = min(chains, key=self._load)
            if self._load(taker) + 1 < self._load(giver):
                for move in chains[taker]:
                    self._move(move)
            else:  # No node that it reaches can do better.
                nodes = [node for node in nodes if node not in chains]

    def _search(
        self, giver: NodeId, nodes: list[NodeId], may_copy: bool
    ) -> dict[NodeId, list[_Move]]:
        """The shortest chains of moves that pass a replica from `giver` to other nodes.

        It ends as soon as one of them would help.
        """
        chains: dict[NodeId, list[_Move]] = {giver: []}
        queue = [giver]
        for node in queue:
            for move in self._moves(node, [one for one in nodes if one not in chains], may_copy):
                if move.taker not in chains and all(move.row != one.row for one in chains[node]):
                    chains[move.taker] = [*chains[node], move]
                    queue.append(move.taker)
            if min(map(self._load, queue)) + 1 < self._load(giver):
                break
        return chains

    def _moves(self, giver: NodeId, takers: list[NodeId], may_copy: bool) -> Iterator[_Move]:
        """The moves that keep the zones apart. Partitions that move anyway come first."""

        def cost(index: int) -> tuple[bool, bool]:
            present = self._present[index]
            return giver in present, all(node in present for node in self.rows[index])

        for index in sorted(self._held[giver], key=cost):
            row, present = self.rows[index], self._present[index]
            taken = {self._zones[node] for node in row} - {self._zones[giver]}
            for taker in takers:
                if self._zones[taker] in taken or taker in row:
                    continue
                if may_copy or giver not in present or taker in present:
                    yield _Move(index, giver, taker)

    def _move(self, move: _Move) -> None:
        row = self.rows[move.row]
        row[row.index(move.giver)] = move.taker
        self._held[move.giver].remove(move.row)
        self._held[move.taker].append(move.row)

    def _load(self, node: NodeId) -> int:
        return len(self._held[node])

    def _emptiest(self, index: int, nodes: list[NodeId]) -> NodeId:
        least = min(map(self._load, nodes))
        emptiest = [node for node in nodes if self._load(node) == least]
        return min(emptiest, key=lambda node: point(f"{node} takes {index + 1}"))


def choose_voters(
    present: Sequence[NodeId], zones: Mapping[NodeId, str], preferred: Sequence[NodeId] = ()
) -> tuple[NodeId, ...]:
    """The voters that group 0 should have, sorted. `zones` has the nodes that stay.

    The `present` voters come first, and then the `preferred` nodes. Their number is odd, because
    four voters in three zones do not survive the loss of the zone with two.
    """
    nodes = sorted(zones, key=lambda node: (node not in present, node not in preferred, node))
    used = Counter(zones[node] for node in nodes if node in present)
    if not all(zones.values()):  # Only replace the voters that have gone.
        nodes.sort(key=lambda node: (node not in present, not zones[node], used[zones[node]]))
        return tuple(sorted(nodes[: VOTERS_MAX if len(present) > ZONES_MIN else ZONES_MIN]))
    # With too few zones, the one that has the majority keeps it.
    for largest in (None, *sorted(dict.fromkeys(zones.values()), key=lambda zone: -used[zone])):
        for size in (VOTERS_MAX, ZONES_MIN):
            seats: Counter[str] = Counter()
            chosen = []
            for node in nodes:
                seats[zones[node]] += 1
                if seats[zones[node]] <= size // 2 or zones[node] == largest:
                    chosen.append(node)
            if len(chosen) >= size:
                return tuple(sorted(chosen[:size]))
    return tuple(sorted(nodes))
