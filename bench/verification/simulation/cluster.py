"""The simulated nodes and their supervisor, which does what a node's error message advises.

A stopped node is restarted. A node that rejects its disk gets an empty one; that is a violation
unless a fault damaged the disk. A full disk is cleared and its node restarted.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from ....nodes.storage.disk import DiskFull
from ....nodes.storage.wal import CorruptLog
from .checkers.shadow import Violation
from .storage import LogGone

if TYPE_CHECKING:
    from .node import SimulatedNode
    from .simulator import World

FULL_MAX_S = 3.0
"""The operator frees a full disk within this time."""


class Repair:
    """`wanted` are the nodes that should be members in the end. `noticed` counts the disk
    corruptions that nodes detected."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = random.Random(f"{world.seed}/repair")
        self.noticed = 0

    def down_s(self) -> float:
        return self.random.choice((0.02, 0.2, 1.0)) * (0.5 + self.random.random())

    def restart(self, node: SimulatedNode, after_s: float | None = None) -> None:
        """Start a stopped node after a delay, unless it has been started by then."""
        life, seconds = node.life, self.down_s() if after_s is None else after_s

        def start() -> None:
            if node.life != life or node.up or self.world.nodes.get(node.name) is not node:
                return
            if self.world.asleep:
                self.world.at(self.world.awake_s, start)
                return
            node.start()

        self.world.at(self.world.now + seconds, start)

    def refused(self, node: SimulatedNode, error: Exception) -> None:
        """The node failed to start."""
        if isinstance(error, CorruptLog | LogGone):
            self._replace(node, error)
        elif isinstance(error, DiskFull):
            self._clear(node)
        self.restart(node)

    def _replace(self, node: SimulatedNode, error: Exception) -> None:
        """Give the node an empty directory. If only its WAL is missing it keeps the cluster id."""
        disks = node.storage.disks
        if not any(disk.damaged for disk in disks):
            raise Violation(f"{node.name} refuses a disk that nothing was done to: {error}")
        self.noticed += 1
        cluster = node.storage.disk.cluster
        node.wipe()
        if isinstance(error, LogGone):
            node.storage.disk.cluster = cluster

    def fell(self, node: SimulatedNode, error: Exception) -> None:
        """The process exited on an I/O error or on corrupt data."""
        if isinstance(error, CorruptLog):
            if not node.storage.suspect:
                raise Violation(f"{node.name} read what was never written: {error}")
        elif isinstance(error, DiskFull):
            self._clear(node)
        self.restart(node)

    def full(self, node: SimulatedNode) -> None:
        """Free space after a while, then restart the node."""
        life = node.life

        def make_room() -> None:
            self._clear(node)
            if node.life == life and node.up:
                node.leave()

        self.world.at(self.world.now + self.random.random() * FULL_MAX_S, make_room)

    def left(self, node: SimulatedNode) -> None:
        """The node stopped gracefully."""
        self.restart(node)

    def _clear(self, node: SimulatedNode) -> None:
        for disk in node.storage.disks:
            disk.heal()

    def heal(self) -> None:
        """End all node faults. Restart nodes with undetected damage so that they read it."""
        for node in list(self.world.nodes.values()):
            storage = node.storage
            storage.slow_until_s = 0.0
            self._clear(node)
            node.fail_in = ""
            node.clock.heal(self.world.now)
            node.resume()
            if node.up and (storage.suspect or node.disk_full is not None):
                node.crash()
            if node.up:
                node.run_at(node.clock.rate)
            else:
                node.start()
