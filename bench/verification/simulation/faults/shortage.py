"""Fills small disks while the members change, and then follows the runbook.

Another program may take the rest of some disks. No other disk may become full. In the end the
operator purges the backlogs, which must be enough while every group has a majority with room. Only
if a group stays without a leader does the operator also free the other program's space.
"""

from __future__ import annotations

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
"""How often a node with room fails as a purge begins, so that the majority needs a full one."""

FAILURE_S = 4.0

UNAVAILABLE_S = 3.0
"""After the other faults have stopped, the operator tolerates this much time without a leader."""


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
        self._changes = 0
        self._purge_early_s = source.choice((0.0, 1.0, 2.0))
        self._unavailable_s = 0.0
        self._was_full = self._is_freed = False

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
        if self._faults.healed:
            self._free_space_if_needed()
        if left_s <= self._purge_early_s:
            self._purge()
            return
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
        return node.engine.bodies.store.stored_bytes() >= PURGEABLE_BYTES

    def _check_disks(self) -> None:
        if self._is_freed or "disk_full" in self._faults.counts:
            return
        for node in self._nodes.values():
            if node.disk_full and not node.storage.volume.taken:
                raise Violation(f"{node.name} has filled its own disk")

    def _purge(self) -> None:
        for backlog in self._backlogs:
            if backlog.purging or backlog.operator.busy:
                continue
            with_room = [node for node in self._nodes.values() if node.up and not node.disk_full]
            may_fail = len(self._victims) == 1 and with_room and not self._faults.healed
            if may_fail and self._random.random() < FAILURE_SHARE:
                self._kill(self._random.choice(with_room))
            self._was_full |= any(node.disk_full for node in self._nodes.values())
            backlog.purge()

    def _kill(self, node: SimulatedNode) -> None:
        self._faults.count("kill", node.name)
        node.crash(power=False)
        self._faults.cluster.restart(node, FAILURE_S)

    def _free_space_if_needed(self) -> None:
        nodes = self._nodes.values()
        if self._is_freed:
            return
        if not any(node.disk_full and node.storage.volume.taken for node in nodes):
            if self._was_full and self._victims:
                self._reached.add("purge_healed_disk")
            return
        groups = range(self._faults.scenario.drawn.groups)
        if not all(any(node.leads(group) for node in nodes) for group in groups):
            self._unavailable_s += STEP_S
        if self._unavailable_s >= UNAVAILABLE_S:
            self._is_freed = True
            self._reached.add("space_freed")
            self._faults.cluster.trace.note("operator", "runbook", "frees space")
            for node in nodes:
                node.storage.volume.taken = 0
