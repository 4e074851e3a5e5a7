"""Nodes run short of memory, and snapshot transfers break after the old state was freed."""

from __future__ import annotations

from typing import cast

from .....protocols.limits.shortages import Level
from .....protocols.placement.messages import Capacity
from .....protocols.placement.plugin import PlacementPlugin
from .....protocols.raft.plugin import Raft
from ..node import SimulatedNode
from .injector import Faults

PAUSE_MAX_S, SQUEEZE_MAX_S, FULL_MAX_S, AWAY_MAX_S = 3.0, 10.0, 0.5, 3.0

INTERRUPTIONS_MAX = 3

SHORTAGE_MAX_S = 3.0
LIMIT_BYTES, RESERVES_BYTES = 1 << 20, (1 << 10, 1 << 18)
"""With the smaller reserve, hardly any queue or cache counts as small."""


class MemoryFaults:
    def __init__(self, faults: Faults, reached: set[str]) -> None:
        self._faults, self._reached = faults, reached
        self._random = faults.scenario.stream("memory faults")
        self._shortages = faults.scenario.stream("memory shortages")
        self._interruptions = 0

    def start(self) -> None:
        self._later_step()
        self._faults.cluster.after_turn = self._observe
        self._later_shortage()

    def _later_shortage(self) -> None:
        scheduler = self._faults.scheduler
        asleep_s = max(0.0, scheduler.awake_s - scheduler.now)
        self._faults.later(asleep_s + self._shortages.random() * 2 * PAUSE_MAX_S, self._run_short)

    def _run_short(self) -> None:
        """A node measures so much memory that it has reached its reserve, or used it up."""
        faults, source = self._faults, self._shortages
        node = source.choice(list(faults.cluster.nodes.values()))
        if not faults.scheduler.asleep:
            used = LIMIT_BYTES + source.choice((-1, 1))
            faults.count("short_of_memory", node.name)
            node.measure(Level(used, LIMIT_BYTES, source.choice(RESERVES_BYTES)))
            ends_s = faults.scheduler.now + source.random() * SHORTAGE_MAX_S
            faults.scheduler.at(ends_s, node.measure, Level())
        self._later_shortage()

    def _later_step(self) -> None:
        scheduler = self._faults.scheduler
        asleep_s = max(0.0, scheduler.awake_s - scheduler.now)
        self._faults.later(asleep_s + self._random.random() * PAUSE_MAX_S, self._step)

    def _step(self) -> None:
        faults, source = self._faults, self._random
        node = source.choice(list(faults.cluster.nodes.values()))
        if not faults.scheduler.asleep:
            source.choice((self._fill_sockets, self._fall_behind, self._squeeze))(node)
        self._later_step()

    def _fill_sockets(self, node: SimulatedNode) -> None:
        """Its clients read nothing for a while."""
        scheduler = self._faults.scheduler
        self._faults.count("full_sockets", node.name)
        node.set_sockets_full(True)
        until_s = scheduler.now + self._random.random() * FULL_MAX_S
        scheduler.at(until_s, node.set_sockets_full, False)

    def _fall_behind(self, node: SimulatedNode) -> None:
        """It stays down for so long that it may need snapshots."""
        if node.up:
            self._faults.count("crash", node.name)
            node.crash()
            self._faults.cluster.restart(node, self._random.random() * AWAY_MAX_S)

    def _squeeze(self, node: SimulatedNode) -> None:
        """Take a node's room for partitions away for a while. It prefers a newly added node."""
        faults, source = self._faults, self._random
        if added := faults.membership.add():
            node = faults.cluster.nodes[added]
        begins_s = faults.scheduler.now + source.choice((0.0, source.random() * PAUSE_MAX_S))
        ends_s = begins_s + source.random() * SQUEEZE_MAX_S
        faults.count("no_room", node.name)
        node.capacity = lambda: Capacity(pool=int(begins_s <= faults.scheduler.now < ends_s))

    def _observe(self, node: SimulatedNode) -> None:
        assert node.engine is not None
        raft = cast(Raft, node.engine.log)
        if cast(PlacementPlugin, node.engine._plugins[PlacementPlugin.name])._waiting:
            self._reached.add("move_waited_for_room")
        for number in raft.snapshots.unloader.freed_bytes:
            if number in raft.snapshots.incoming and self._may_interrupt():
                self._interrupt(node, raft.groups[number].leader)
                return

    def _may_interrupt(self) -> bool:
        is_over = self._faults.healed or self._interruptions >= INTERRUPTIONS_MAX
        return not is_over and self._random.random() < 0.2

    def _interrupt(self, receiver: SimulatedNode, leader: str | None) -> None:
        sender = self._faults.cluster.nodes.get(leader or "", receiver)
        self._interruptions += 1
        self._reached.add("snapshot_interrupted")
        victim = self._random.choice((sender, sender, sender, receiver))
        self._faults.later(0.0, lambda: self._fall_behind(victim))
