"""The simulated nodes and their supervisor, which does what a node's error message advises.

A stopped node is restarted. A node that rejects its disk gets an empty one; that is a violation
unless a fault damaged the disk. A `disk_full` fault is cleared after a while.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ....nodes.storage.disk import DiskFull
from ....nodes.storage.wal import CorruptLog
from ....protocols.errors import Code
from ....protocols.placement.messages import Labels
from ....protocols.plugin import CONTROL, Failure, Plugin, Request, Result
from ....protocols.records import Member
from .checkers.raft import RaftChecker
from .connections import Connections
from .counter import Visitor
from .network import Network
from .node import SimulatedNode
from .scenario import Scenario
from .scheduler import Scheduler
from .storage import LogGone
from .store import SimulatedStore
from .trace import Trace
from .violation import Violation

FULL_MAX_S = 3.0
"""The operator frees a full disk within this time."""


class Cluster:
    """`wanted` are the nodes that should be members in the end. `noticed` counts the disk
    corruptions that nodes detected."""

    def __init__(
        self, scenario: Scenario, scheduler: Scheduler, network: Network, trace: Trace
    ) -> None:
        self.scenario = scenario
        self.scheduler = scheduler
        self.network = network
        self.trace = trace
        self.random = scenario.stream("repair")
        self.connections = Connections(
            scheduler,
            scenario.stream("connections"),
            scenario.deployment.reset_share,
            self._on_closed,
        )
        network.on_cut = self.connections.on_cut
        network.on_heal = self.connections.heal
        self.on_response: Callable[[Request, Sequence[Result]], None] = lambda *_: None
        self.after_turn: Callable[[SimulatedNode], None] = lambda _: None
        self.on_plugins: Callable[[Sequence[Plugin]], None] = lambda _: None
        """Gets the plugins of a node that is about to start."""
        self.noticed = 0
        self.down_until_s = 0.0
        """No node is restarted before this time."""
        self.labels_for: Callable[[str], Labels] = lambda _: Labels()
        """The labels that a node has if it starts now."""
        self.visitor: type[Visitor] | None = None
        self.plugin_versions: dict[str, int] = {}
        """Older versions of plugins, which a node claims if it starts now."""
        self.installed_version = scenario.deployment.first_version
        """The cluster version that a node supports if it starts now."""
        self.nodes: dict[str, SimulatedNode] = {}
        self.removed: dict[str, SimulatedNode] = {}
        self.wanted: dict[str, None] = {}
        self.checker = RaftChecker(self.nodes)
        self.store: SimulatedStore | None = None
        if scenario.caches.external:
            self.store = SimulatedStore(scenario.stream("store"), scheduler, trace)
        self.stays_full: SimulatedNode | None = None
        """Its disk gets no space back before `heal`."""
        self.without_peers: SimulatedNode | None = None
        """Its settings name only itself."""
        self.used_bootstrap_file = False
        """They also name a bootstrap file, as after `coterie init`, which is used up."""
        for name in scenario.names:
            self.add(name)

    def _on_closed(self, name: str, peer: str) -> None:
        if name in self.nodes:
            self.nodes[name].on_disconnected(peer)

    def add(self, name: str) -> SimulatedNode:
        """Provide a machine with empty disks. It is not started."""
        node = self.removed.pop(name, None)
        if node is not None:
            node.wipe()
        else:
            node = SimulatedNode(
                name, self.scenario, self.scheduler, self.network, self.trace, self, self.checker
            )
        self.nodes[name] = node
        self.wanted[name] = None
        self.network.join(name)
        return node

    def retire(self, node: SimulatedNode) -> None:
        """Stop a node for good."""
        if node.up:
            node.crash()
        self.removed[node.name] = self.nodes.pop(node.name)

    def configured_for(self, node: SimulatedNode) -> list[Member]:
        """The configured peers of a starting node. The operator keeps them current; otherwise an
        empty node might know no surviving member."""
        others = () if node is self.without_peers else (*self.scenario.names, *self.wanted)
        names = sorted({*others, node.name})
        return [Member(name, 0, True, name, name, name) for name in names]

    def may_bootstrap(self, node: SimulatedNode) -> bool:
        return not (node is self.without_peers and self.used_bootstrap_file)

    def subscribers(self, publisher: str, topic: bytes) -> list[str]:
        """The receivers of a publication: the other nodes and the subscribed clients."""
        nodes = [name for name in self.nodes if name != publisher]
        subscriptions = self.network.subscriptions.items()
        clients = [name for name, topics in subscriptions if topic.startswith(topics)]
        return [name for name in nodes + clients if self.scenario.caches.delivers()]

    # Supervision

    def on_stop(self, node: SimulatedNode, reason: Failure) -> None:
        """The engine stopped itself, which only a removed node may do, or an old one that joins
        after the upgrade."""
        assert node.engine is not None
        joining = not node.engine.replicas[CONTROL].applied or node.name not in self.wanted
        is_old = node.version < self.scenario.deployment.last_version
        if reason.code is Code.PLUGINS_DIFFER and is_old and joining:
            node.crash(power=False)
            self.restart(node)
            return
        if reason.code is not Code.REMOVED or node.name in self.wanted:
            raise Violation(f"{node.name} stopped: {reason.text}")
        self.retire(node)

    def down_s(self) -> float:
        return self.random.choice((0.02, 0.2, 1.0)) * (0.5 + self.random.random())

    def restart(self, node: SimulatedNode, after_s: float | None = None) -> None:
        """Start a stopped node after a delay, unless it has been started by then."""
        life, seconds = node.life, self.down_s() if after_s is None else after_s

        def start() -> None:
            if node.life != life or node.up or self.nodes.get(node.name) is not node:
                return
            ready_s = max(self.scheduler.awake_s, self.down_until_s)
            if self.scheduler.now < ready_s:
                self.scheduler.at(ready_s, start)
                return
            node.start()

        self.scheduler.at(self.scheduler.now + seconds, start)

    def power_cycle(self, node: SimulatedNode) -> None:
        """Cut a running node's power, and start it again after a delay."""
        node.crash()
        self.restart(node)

    def on_start_failed(self, node: SimulatedNode, error: Exception) -> None:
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

    def on_disk_error(self, node: SimulatedNode, error: Exception) -> None:
        """The process exited on an I/O error or on corrupt data."""
        if isinstance(error, CorruptLog):
            if not node.storage.suspect:
                raise Violation(f"{node.name} read what was never written: {error}")
        elif isinstance(error, DiskFull):
            self._clear(node)
        self.restart(node)

    def on_full(self, node: SimulatedNode) -> None:
        """Free space after a while."""
        if node is self.stays_full:
            return
        self.scheduler.at(self.scheduler.now + self.random.random() * FULL_MAX_S, self._clear, node)

    def _clear(self, node: SimulatedNode) -> None:
        for disk in node.storage.disks:
            disk.heal()

    def heal(self) -> None:
        """End all node faults. Restart nodes with undetected damage so that they read it."""
        for node in list(self.nodes.values()):
            storage = node.storage
            storage.slow_until_s = storage.stall_share = 0.0
            self._clear(node)
            node.fail_in = ""
            node.clock.heal(self.scheduler.now)
            node.resume()
            if node.up and storage.suspect:
                node.crash()
            if node.up:
                node.run_at(node.clock.rate)
            else:
                node.start()
