"""A chaos run: one cluster, and rounds of clients under faults.

Each round's histories are checked and deleted before the next, so disk and memory use stay bounded.
Failing histories are kept with their diagrams.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from ....clients.errors import Unavailable
from ...clusters import as_user
from . import workloads
from .client_pool import ClientDied, ClientPool
from .cluster import ChaosCluster, Sandbox
from .faults import Broken, Testbed
from .nemesis import Nemesis, available
from .node import FORGETS
from .report import Report

START_S = 60.0
RECOVERY_S = 60.0
"""Every client must make progress within this time after the last fault."""

OPERATIONS_AFTER = 3
COMPACTION_RETRY_S = 50.0
"""The minimum interval between progress lines."""

FINISH_S = 300.0
"""Time limit for a workload's final step. After it the result is undecided."""


class Options(msgspec.Struct, frozen=True):
    """`directory` is on a real disk; None means tmpfs where available. `forgets` is the number of
    syncs that disks lie about. Failing histories go to `failures`."""

    minutes: float
    nodes: int
    seed: int
    workloads: tuple[str, ...]
    faults: tuple[str, ...]
    round_s: float
    directory: Path | None
    failures: Path
    clients: int = 2
    tasks: int = 4
    forgets: int = 0
    secure: bool = False


class Run:
    def __init__(self, options: Options, tell: Callable[[str], None]) -> None:
        self._options = options
        self._tell = tell
        self._sandbox = Sandbox(options.directory, [options.failures])
        kinds, lacking = available(self._sandbox, options.faults, options.nodes)
        self._kinds: Sequence[str] = kinds
        where = "in memory" if self._sandbox.disks else str(self._sandbox.directory)
        self.report = Report(options.nodes, options.seed, lacking=lacking, on_disk=where)
        self._workloads = {name: workloads.WORKLOADS[name]() for name in options.workloads}
        for kind, why in lacking.items():
            tell(f"left out: {kind}: {why}")

    def go(self) -> Report:
        """Run rounds until the time is up or one fails."""
        options = self._options
        env = {FORGETS: str(options.forgets)} if options.forgets else {}
        try:
            with (
                ChaosCluster(self._sandbox, options.nodes, env, options.secure) as cluster,
                as_user(cluster),
            ):
                # A lying disk drops its last writes whole, since they were not concurrent.
                testbed = Testbed(cluster, self._sandbox.network, torn=not options.forgets)
                began = told = time.monotonic()
                left_s = 60 * options.minutes
                while self.report.good and left_s > 0:
                    try:
                        self._round(testbed, min(options.round_s, max(left_s, 1.0)))
                    except (Broken, ClientDied, Unavailable) as error:
                        self._broken(testbed, str(error))
                    now = time.monotonic()
                    self.report.seconds = now - began
                    left_s = 60 * options.minutes - self.report.seconds
                    if now - told > COMPACTION_RETRY_S or not self.report.good:
                        told = now
                        self._tell(self.report.progress())
        except Unavailable as error:
            self.report.result, self.report.reason = "broken", str(error)
        finally:
            self._sandbox.close()
        return self.report

    def _round(self, testbed: Testbed, seconds: float) -> None:
        report, options = self.report, self._options
        report.rounds += 1
        seed = f"{options.seed}/{report.rounds}"
        with tempfile.TemporaryDirectory(
            prefix="round-", dir=testbed.cluster.data_dir
        ) as directory:
            clients = ClientPool(
                self._sandbox,
                Path(directory),
                lambda: testbed.cluster.endpoints,
                options.seed,
                report.rounds,
            )
            testbed.clients = clients
            try:
                for name in options.workloads:
                    for part in range(options.clients):
                        clients.start(name, part, options.tasks)
                self._await(clients, "before the faults", START_S)
                nemesis = Nemesis(testbed, self._kinds, seed)
                nemesis.begin()
                try:
                    nemesis.wait(seconds)
                finally:
                    nemesis.end()
                    self._count(testbed)
                healed = time.monotonic()
                self._await(clients, "after the faults", RECOVERY_S)
                waited_s = time.monotonic() - healed
                report.went_on_s_max = max(report.went_on_s_max, waited_s)
                clients.end()
                for name in options.workloads:
                    if name in workloads.FINISHES:
                        clients.finish(name, FINISH_S)
                self._check(clients, testbed)
            finally:
                clients.close()

    def _await(self, clients: ClientPool, when: str, timeout_s: float) -> None:
        late = clients.await_done(OPERATIONS_AFTER, timeout_s)
        if late:
            raise Broken(f"{when}: {late} within {timeout_s:g} s")

    def _count(self, testbed: Testbed) -> None:
        self.report.faults = dict(testbed.counts)
        self.report.events = dict(testbed.events)
        if self._sandbox.network is not None:
            self.report.packets = self._sandbox.network.counts()

    def _check(self, clients: ClientPool, testbed: Testbed) -> None:
        for name, workload in self._workloads.items():
            checked = workload.check(clients.records(name))
            self.report.add(name, checked)
            if checked.failures:
                where = self._keep(testbed)
                for one in clients.all:
                    if one.config.workload == name and one.history.exists():
                        shutil.copy(one.history, where)
                for number, (_, text, svg) in enumerate(checked.failures, 1):
                    (where / f"{name}-{number}.txt").write_text(text, encoding="utf-8")
                    if svg:
                        (where / f"{name}-{number}.svg").write_text(svg, encoding="utf-8")
                self._tell(checked.failures[0][1])
                self._tell(f"histories and pictures are in {where}")

    def _broken(self, testbed: Testbed, reason: str) -> None:
        self.report.result, self.report.reason = "broken", reason
        self._tell(f"node logs are in {self._keep(testbed)}")

    def _keep(self, testbed: Testbed) -> Path:
        """Save the node logs and the fault timeline, and return the directory."""
        where = self._options.failures / f"seed{self.report.seed}-round{self.report.rounds}"
        where.mkdir(parents=True, exist_ok=True)
        for path in testbed.cluster.data_dir.glob("*.log"):
            shutil.copy(path, where)
        (where / "faults.txt").write_text("\n".join(testbed.timeline) + "\n", encoding="utf-8")
        return where
