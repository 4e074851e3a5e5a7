"""Fills small disks while the members change, and then purges the backlogs.

Another program may take the rest of some disks, and never gives it back. No other disk may become
full. The run's usual convergence then shows that the purges alone have healed every node.
"""

from __future__ import annotations

import math
from typing import Any

from .....nodes.access.freshness import STALE_S
from .....protocols.plugin import CONTROL
from ..mix import SmallDisks
from ..node import SimulatedNode
from ..violation import Violation
from ..workloads.backlog import Backlog
from .injector import Faults
from .process import add_node, remove_node

STEP_S = 0.1
CHANGES_MAX = 3

LATE_S = 3.0
"""This long before the faults stop, the other program no longer waits for a refused put."""

PURGEABLE_BYTES = 384 * 1024
"""It spares a node with fewer bodies, whose purge would leave no room for the log to grow."""

GREEDY_SHARE = 0.8
"""How often it also takes the reserve that a node has released, if it fills only one disk."""

FAILURE_SHARE = 0.7
"""How often a node with room fails as a purge begins, so that the purge needs a full one."""

FAILURE_S = 4.0

LEAVING_SHARE = 0.4
"""How often a backlog's leader is removed once the one full node has used up its reserve."""

MISSING_S = 2.0
"""That node first misses entries for this long."""

STALE_AFTER_S = STALE_S + 0.3
"""This long after group 0 has lost its leader, no node can check permissions."""


class Shortage:
    """`clients` need their frames."""

    def __init__(self, faults: Faults, disks: SmallDisks) -> None:
        self._faults = faults
        self._nodes = faults.cluster.nodes
        self._reached = faults.clients.checkers.reached
        self._random = source = faults.scenario.stream("shortage")
        partitions = range(1, faults.scenario.drawn.groups)
        groups = source.sample(partitions, min(len(partitions), source.randint(1, 2)))
        listed_as_lost = faults.clients.checkers.queues.listed_as_lost
        self._backlogs = [Backlog(faults.cluster, group, listed_as_lost) for group in groups]
        self.clients = {
            client.name: client
            for backlog in self._backlogs
            for client in (*backlog.producers, backlog.operator)
        }
        self._victims_max = disks.taken
        self._victims: list[str] = []
        self._is_greedy = (
            disks.taken == 1 and faults.scenario.stream("greed").random() < GREEDY_SHARE
        )
        if self._is_greedy and faults.scenario.drawn.segment_bytes < disks.budget.purge_bytes:
            # A single node without its reserve has only its segment left. At the default size, that
            # holds more than the room for purges.
            faults.membership.nodes_min = 2
        self._changes = 0
        self._purge_early_s = source.choice((0.0, 1.0, 2.0))
        is_leaving = faults.scenario.stream("leaving").random() < LEAVING_SHARE
        self._removes_leader = self._is_greedy and is_leaving
        self._blocks_users = self._is_greedy and not is_leaving and faults.scenario.deployment.users
        self._has_failed_early = False
        self._purge_at_s = math.inf

    def start(self) -> None:
        for backlog in self._backlogs:
            backlog.start()
        self._step()

    def unfinished(self) -> str:
        return "; ".join(backlog.unfinished for backlog in self._backlogs if backlog.unfinished)

    def _step(self) -> None:
        scheduler = self._faults.scheduler
        scheduler.at(scheduler.awake_s + STEP_S, self._step)
        if scheduler.asleep:
            return
        self._check_disks()
        left_s = self._faults.end_s - scheduler.now
        if self._purge_at_s < math.inf:
            if scheduler.now >= self._purge_at_s:
                self._purge()
            return
        if left_s <= self._purge_early_s:
            self._purge()
            return
        if (victim := self._exhausted_victim()) is not None:
            if self._blocks_users:
                self._block_users(victim)
            elif self._removes_leader:
                self._removes_leader = False
                self._changes = CHANGES_MAX
                self._prolong()
                scheduler.at(scheduler.awake_s + MISSING_S, self._remove_leader)
        at_limit = any(backlog.refused for backlog in self._backlogs)
        if at_limit:
            self._reached.add("disk_limit")
        if self._changes < CHANGES_MAX and self._random.random() < (0.1 if at_limit else 0.02):
            self._change_members()
        if (at_limit or left_s < LATE_S) and self._random.random() < 0.3:
            self._take_disks()

    def _change_members(self) -> None:
        self._changes += 1
        share = 0.7 if len(self._faults.membership.wanted) > 3 else 0.1
        change = remove_node if self._random.random() < share else add_node
        change(self._faults, next(iter(self._nodes.values())))

    def _take_disks(self) -> None:
        """A victim that has recovered before the purge loses its free space again."""
        nodes = [node for node in self._nodes.values() if self._may_take(node)]
        self._random.shuffle(nodes)
        for node in nodes:
            if node.name not in self._victims and len(self._victims) < self._victims_max:
                self._victims.append(node.name)
            if node.name in self._victims and node.storage.volume.free:
                self._faults.count("disk_taken", node.name)
                node.storage.volume.take_rest()

    def _may_take(self, node: SimulatedNode) -> bool:
        if node.engine is None or not (node.storage.volume.has_reserve or self._is_greedy):
            return False
        raft: Any = node.engine.log
        return bool(raft.bodies.stored_bytes() >= PURGEABLE_BYTES)

    def _check_disks(self) -> None:
        if "disk_full" in self._faults.counts:
            return
        for node in self._nodes.values():
            if node.disk_full and not node.storage.volume.taken:
                raise Violation(f"{node.name} has filled its own disk")

    def _exhausted_victim(self) -> SimulatedNode | None:
        victim: Any = self._nodes.get(self._victims[0]) if self._victims else None
        is_running = victim is not None and victim.engine is not None
        return victim if is_running and victim.engine.log.bodies.room.exhausted else None

    def _prolong(self) -> None:
        self._faults.end_s += FAILURE_S
        self._faults.network.end_s += FAILURE_S

    def _remove_leader(self) -> None:
        """If three nodes become two, the leader's own removal waits for the full one."""
        for node in self._nodes.values():
            is_candidate = node.leads(self._backlogs[0].group) and not node.disk_full
            if is_candidate and (name := self._faults.membership.remove(node.name)):
                self._faults.count("remove_node", name)
                return

    def _block_users(self, victim: SimulatedNode) -> None:
        """Make group 0 need the full node until its log stalls, and then need its vote."""
        faults = self._faults
        if not self._has_failed_early:
            self._has_failed_early = True
            self._prolong()
            if with_room := [n for n in self._nodes.values() if n.up and not n.disk_full]:
                self._fail_one_with_room(with_room)
        elif victim.storage.stalled:
            self._purge_at_s = faults.scheduler.now + STALE_AFTER_S
            for node in self._nodes.values():
                if node.leads(CONTROL) and not node.disk_full:
                    self._kill(node, STEP_S)

    def _purge(self) -> None:
        for backlog in self._backlogs:
            if backlog.purging or backlog.operator.busy:
                continue
            nodes = self._nodes.values()
            holders = [n for n in nodes if n.engine and backlog.group in n.engine.replicas]
            if full := sum(node.disk_full and node.storage.volume.taken > 0 for node in holders):
                down = sum(not node.up for node in nodes)
                part = "majority" if 2 * full >= len(holders) + down else "minority"
                self._reached.add(f"purge_with_full_{part}")
                may_fail = 2 * full < len(holders) and not self._has_failed_early
                if may_fail and self._random.random() < FAILURE_SHARE:
                    self._fail_one_with_room(holders)
            backlog.purge()

    def _fail_one_with_room(self, holders: list[SimulatedNode]) -> None:
        node = self._random.choice([node for node in holders if not node.disk_full] or holders)
        self._kill(node, FAILURE_S)

    def _kill(self, node: SimulatedNode, down_s: float) -> None:
        self._faults.count("kill", node.name)
        node.crash(power=False)
        self._faults.cluster.restart(node, down_s)
