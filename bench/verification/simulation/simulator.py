"""Assembles and runs one simulation.

A seed and a set of options determine every event, on any machine and under any hash seed. A run has
two phases. First, faults are injected while clients work, and safety is checked after every event.
Then the faults stop and the cluster must converge in bounded time: one leader, equal logs and
states, every request answered, no lock held or awaited, and every node healthy.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any, cast

import msgspec

from ....protocols.plugin import CONTROL, Plugin
from ....protocols.raft.plugin import Raft
from . import backups
from .checkers.bodies import unrepaired
from .checkers.suite import Checkers
from .checkers.takeovers import TakeoverChecker
from .cluster import Cluster
from .faults import disk, network, process
from .faults.deaths import Deaths
from .faults.first_disk import FirstDiskLoss
from .faults.injector import Faults, Kinds
from .faults.memory import MemoryFaults
from .faults.replacement import DiskReplacer
from .faults.rollback import waits_for_lost_log
from .faults.routine import Routine
from .faults.shortage import Shortage
from .faults.single import SingleFault
from .faults.zones import Zones
from .membership import Membership, Operator
from .network import Network
from .node_keys import NodeKeys
from .paths import NodePaths
from .plugin_changes import PluginChanges
from .scenario import Options, Scenario
from .scheduler import Scheduler
from .trace import Trace
from .upgrade import RollingUpgrade
from .users import Users
from .violation import Violation
from .volume import scaled_log_room
from .workloads.deletions import few_fences
from .workloads.events import few_events
from .workloads.pool import ClientPool
from .workloads.steady_load import SteadyLoad

LIVENESS_S = 30.0
"""The cluster must converge within this time after the faults stop, on a fast network."""

KINDS: Kinds = {**process.KINDS, **network.KINDS, **disk.KINDS}

POLL_S = 0.1


class Summary(msgspec.Struct):
    """Statistics of a run that passed."""

    seed: int
    events: int
    simulated_s: float
    elections: int
    entries: int
    operations: int
    frames: int
    faults: dict[str, int]
    network: dict[str, int]
    """Frames affected by each kind of network fault."""
    torn: int
    noticed: int
    """Disk corruptions that nodes detected."""
    settled_s: float
    """Time from the end of the faults to convergence."""
    counts: dict[str, int]
    """Snapshots taken, installed and resumed under another leader; state digests compared."""
    paths: list[str]
    """The names of the `PATHS` that the run reached."""


class Failed(Exception):
    """A run failed. The text has the last events, the scenario and a replay command."""

    def __init__(self, run: Simulation, cause: str) -> None:
        seed = run.scenario.seed
        super().__init__(
            f"{run.trace.recent()}\n{run.describe()}\n"
            f"seed {seed} failed at {run.scheduler.now:.6f} s: {cause}\n"
            f"replay: coterie simulate --seed {seed}{run.scenario.options.arguments()}"
        )
        self.seed = seed
        self.cause = cause


class Simulation:
    """One run. `echo`, if given, receives a line for every event (`--trace`)."""

    def __init__(
        self,
        seed: int,
        options: Options | None = None,
        echo: Callable[[str], None] | None = None,
        extra_plugins: Callable[[], list[Plugin]] = list,
    ) -> None:
        scenario = self.scenario = Scenario(seed, options or Options(), extra_plugins)
        scheduler = self.scheduler = Scheduler()
        self.trace = Trace(scheduler, scenario.codec, echo)
        self.network = Network(
            scenario.stream("network"),
            scenario.conditions,
            scheduler.at,
            self._deliver,
            scenario.options.seconds + LIVENESS_S / 2,
            scenario.names,
        )
        deployment = scenario.deployment
        self.network.node_delay_s = deployment.node_delay_s
        self.network.client_delay_s = deployment.client_delay_s
        self.network.bandwidth.bytes_per_s[""] = deployment.bytes_per_s
        self._settled_s = 0.0
        cluster = self.cluster = Cluster(scenario, scheduler, self.network, self.trace)
        self.nodes = cluster.nodes
        self.checkers = Checkers(
            scenario, scheduler, cluster.nodes, cluster.store, cluster.checker.committed
        )
        cluster.on_response = self.checkers.on_response
        cluster.on_plugins = self.checkers.job_rules.watch
        keys_from = deployment.keys_from
        self.keys = None if keys_from is None else NodeKeys(cluster, keys_from)
        raw_source = scenario.stream("operator")
        self.operator = Operator(cluster, "operator", raw_source, self.keys)
        self.membership = Membership(cluster, self.operator, scenario.stream("membership"))
        self.clients = ClientPool(cluster, self.checkers, scenario.stream("clients"), raw_source)
        self.users = Users(cluster) if deployment.users else None
        self.upgrade = RollingUpgrade(cluster, self.checkers.reached)
        self.plugin_changes = PluginChanges(cluster, self.checkers.reached)
        self.backups = backups.Backups(cluster, self.checkers.reached)
        self._paths = NodePaths(cluster, self.checkers.reached)
        self.faults = Faults(scenario, cluster, self.membership, self.clients, KINDS)
        self.zones = Zones(self.faults, self.checkers.reached) if scenario.has_zones else None
        self.deaths = Deaths(self.faults, self.checkers.reached) if scenario.has_deaths else None
        small = scenario.small_disks
        self.shortage = Shortage(self.faults, small) if small is not None else None

    def describe(self) -> str:
        return f"{self.scenario.describe()}\n{self.faults.describe()}"

    def run(self) -> Summary:
        """Run both phases. Raises `Failed`."""
        try:
            with scaled_log_room(), few_fences(), few_events(), warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".* was returned but not cached")  # by memoize
                self._run_with_faults()
                self._converge()
                self._settled_s = self.scheduler.now - self.faults.end_s
                self.verify()
                self._check_steady_load()
                if self.scenario.has_backups:
                    self.backups.save()  # Without faults, it must succeed.
        except Exception as error:
            cause = (
                str(error) if isinstance(error, Violation) else f"{type(error).__name__}: {error}"
            )
            raise Failed(self, cause) from error
        else:
            return self._summarize()
        finally:
            self.clients.discard()

    def _check_steady_load(self) -> None:
        scenario = self.scenario
        has_room = scenario.drawn.groups > 1 and not scenario.caches.memory_bytes
        if scenario.deployment.bytes_per_s and has_room:
            SteadyLoad(self.clients).check()
            self.checkers.reached.add("full_link")

    def _summarize(self) -> Summary:
        self._paths.finish()
        if self.users is not None and self.users.denied:
            self.checkers.reached.add("permission_denied")
        if self.keys is not None and self.keys.refused:
            self.checkers.reached.add("node_key_refused")
        return Summary(
            self.scenario.seed,
            self.scheduler.events,
            self.scheduler.now,
            self.cluster.checker.elections,
            sum(len(entries) for entries in self.cluster.checker.committed.values()),
            self.clients.completed + self.clients.raw_completed,
            self.network.sent,
            self.faults.counts,
            self.network.counts,
            sum(node.storage.torn for node in (self.nodes | self.cluster.removed).values()),
            self.cluster.noticed,
            self._settled_s,
            self.cluster.checker.counts,
            sorted(self.checkers.reached),
        )

    def _run_with_faults(self) -> None:
        source = self.scenario.stream("start")
        for node in self.nodes.values():
            self.scheduler.at(source.random() * 0.3, node.start)
        self.clients.start()
        self.upgrade.start()
        self.plugin_changes.start()
        if self.keys is not None:
            self.keys.start()
        self._paths.start()
        if self.scenario.caches.enabled:
            TakeoverChecker(self.scheduler, self.nodes, self.clients.hosts).start()
        if self.users is not None:
            self.users.start()
        if self.scenario.options.strict:
            Routine(self.faults).start()
        elif self.scenario.options.one_fault:
            SingleFault(self.faults).start()
        else:
            self.scheduler.at(0.5 + source.random(), self.faults.start)
            if not self.scenario.options.faults:
                FirstDiskLoss(self.faults, self.scenario.stream("first disk")).start()
        if self.zones is not None:
            self.zones.start()
        if self.deaths is not None:
            self.deaths.start()
        if self.scenario.has_memory_faults:
            MemoryFaults(self.faults, self.checkers.reached).start()
        if self.shortage is not None:
            self.shortage.start()
        if self.scenario.options.replace_disks:
            DiskReplacer(self.faults, self.scenario.stream("replacement")).start()
        if self.cluster.store is not None:
            self.cluster.store.start()
        while self.scheduler.now < self.faults.end_s:
            (self.backups if self.scenario.has_backups else self.scheduler).run_until(
                self.faults.end_s
            )

    def _converge(self) -> None:
        self.trace.note("phase", "run", "the faults stop")
        self.faults.heal()
        if self.cluster.store is not None:
            self.cluster.store.heal()
        self.checkers.healed_s = self.scheduler.now
        self.clients.finish()
        if self.users is not None:
            self.users.finishing = True
        deployment = self.scenario.deployment
        limit_s = LIVENESS_S * min(deployment.slowdown, 2.0)
        if self.deaths is not None:
            limit_s *= 2  # first without the dead, and then with them
        if deployment.production:
            limit_s += self.scenario.settings.return_s
        unsettled, extended = "not begun", False
        while unsettled:
            if not extended and waits_for_lost_log(self.nodes):
                limit_s += self.scenario.settings.longer_log_wait_s
                extended = True
            if self.scheduler.now >= self.faults.end_s + limit_s:
                # Busy consumers keep the logs moving, which can hide a stuck queue.
                undone = self.checkers.queues.undone(), self.checkers.missing_runs()
                causes = "; ".join(filter(None, (unsettled, *undone)))
                raise Violation(f"no convergence within {limit_s:g} s: {causes}")
            self.scheduler.run_until(self.scheduler.now + POLL_S)
            unsettled = self.unsettled()

    def _deliver(self, sender: str, to: str, frame: Any) -> None:
        self.trace.note("frame", to, (sender, frame))
        if self.users is not None and self.users.intercept(sender, to, frame):
            return
        if self.keys is not None and self.keys.refuses(sender, to):
            return
        node = self.nodes.get(to)
        if node is not None:
            node.receive(sender, frame)
        elif to == self.operator.name:
            self.operator.receive(frame)
        elif to == backups.NAME:
            self.backups.receive(frame)
        elif to == self.upgrade.operator.name:
            self.upgrade.operator.receive(frame)
        elif to == self.plugin_changes.operator.name:
            self.plugin_changes.operator.receive(frame)
        elif self.shortage is not None and to in self.shortage.clients:
            self.shortage.clients[to].receive(frame)
        else:
            self.clients.receive(sender, to, frame)

    def unsettled(self) -> str:
        """Describe what has not converged, or return ""."""
        if self.deaths is not None and (unrepaired_groups := self.deaths.unfinished()):
            return unrepaired_groups
        nodes = [self.nodes[name] for name in self.membership.wanted]
        engines = [node.engine for node in nodes if node.engine is not None]
        if len(engines) < len(nodes):
            return "a node is down"
        if self.shortage is not None and (unfinished := self.shortage.unfinished()):
            return unfinished
        leaders = [engine.log.leader(CONTROL) for engine in engines]
        if leaders[0][0] is None or any(leader != leaders[0] for leader in leaders):
            return f"group 0 has no leader on whom all agree: {leaders}"
        if any(cast(Raft, engine.log).snapshots.unloader.freed_bytes for engine in engines):
            return "a group is unloaded"
        if missing := unrepaired(self.nodes):  # before the lag that its redeliveries cause
            return missing
        applied = [engine.replicas[CONTROL].applied for engine in engines]
        if min(applied) != max(applied):
            return f"group 0: applied {applied}"
        return (
            self.clients.raw_unfinished()
            or self.membership.unplaced()
            or self.membership.lagging()
            or self.upgrade.unfinished()
            or (self.zones.unfinished() if self.zones else "")
            or self.plugin_changes.unfinished()
            or (self.keys.unfinished() if self.keys else "")
            or self.clients.unfinished(engines[0])
            or "; ".join(problem for node in nodes for problem in node.health_problems())
        )

    def verify(self) -> None:
        for node in self.nodes.values():
            assert node.engine is not None
            self.cluster.checker.stopping(node.engine)
            node.engine.check()
            for group in node.engine.replicas:
                self.cluster.checker.compare_state(node, group)
        for checker in self.checkers:
            checker.verify()
        # Between outages, real time relies on the leader's monotonic clock.
        if not self.faults.counts.keys() & {"clock_rate", "clock_stop"}:
            self.cluster.checker.real_time.verify(self.cluster.checker.committed)


def simulate(
    seed: int, options: Options | None = None, echo: Callable[[str], None] | None = None
) -> Summary:
    """Run one simulation. Raises `Failed`."""
    return Simulation(seed, options, echo).run()
