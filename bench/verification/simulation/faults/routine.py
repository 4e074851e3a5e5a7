"""The events of a strict run: what a site does every week, one thing at a time."""

from __future__ import annotations

from ..node import SimulatedNode
from . import process
from .injector import Fault, Faults

PAUSE_MAX_S = 1.0
TRANSFER_S = 0.05
"""About as long as a transfer takes, with its handover."""

WARM_UP_S = 3.0
FAILOVER_S = 5.0
"""Service must be normal this long after a node has died."""


class Routine:
    """Starts the strict checks once the cluster has settled, and then draws events."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._one_dead = faults.scenario.options.one_dead
        self._events: list[Fault] = [process.transfer, _slow_transfer, _pause, _replace_client]
        if not self._one_dead:
            self._events += [process.restart, process.add_node, _remove_node]

    def start(self) -> None:
        faults = self._faults
        begin_s = WARM_UP_S
        if self._one_dead:
            faults.later(WARM_UP_S, self._kill)
            begin_s += FAILOVER_S
        faults.end_s += begin_s
        faults.later(begin_s, faults.clients.checkers.begin_strict)
        faults.later(begin_s, self._step)

    def _running(self) -> list[SimulatedNode]:
        return [node for node in self._faults.cluster.nodes.values() if node.up]

    def _kill(self) -> None:
        node = self._faults.random.choice(self._running())
        self._faults.count("crash", node.name)
        node.crash()

    def _step(self) -> None:
        faults = self._faults
        nodes = self._running()
        healthy = not any(node.leaving or node.health_problems() for node in nodes)
        if healthy and (self._one_dead or faults.membership.fully_replicated()):
            faults.random.choice(self._events)(faults, faults.random.choice(nodes))
        faults.later(PAUSE_MAX_S + faults.random.random(), self._step)


def _pause(faults: Faults, node: SimulatedNode) -> None:
    faults.count("pause", node.name)
    node.pause(faults.scheduler.now + faults.random.random() * PAUSE_MAX_S)


def _slow_transfer(faults: Faults, node: SimulatedNode) -> None:
    """The target of a transfer pauses at some point of it."""
    if faults.membership.operator.busy:
        return
    group = faults.random.randrange(faults.scenario.drawn.groups)
    faults.membership.operator.transfer_leadership(group, node.name)
    faults.count("transfer", f"group {group} to {node.name}")
    faults.later(faults.random.random() * TRANSFER_S, lambda: _pause(faults, node))


def _replace_client(faults: Faults, node: SimulatedNode) -> None:
    faults.count("replace_client", faults.clients.replace(faults.random))


def _remove_node(faults: Faults, node: SimulatedNode) -> None:
    if len(faults.membership.wanted) > 3:
        process.remove_node(faults, node)
