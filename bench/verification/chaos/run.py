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
from . import workloads
from .cluster import ChaosCluster, Ground
from .faults import Broken, Stage
from .nemesis import Nemesis, available
from .node import FORGETS
from .report import Report
from .roster import ClientDied, Roster

START_S = 60.0
GO_ON_S = 60.0
"""Every client must make progress within this time after the last fault."""

OPERATIONS_AFTER = 3
COMPACTION_RETRY_S = 50.0
"""The minimum interval between progress lines."""

FINISH_S = 90.0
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


class Run:
    def __init__(self, options: Options, tell: Callable[[str], None]) -> None:
        self._options = options
        self._tell = tell
        self._ground = Ground(options.directory, [options.failures])
        kinds, lacking = available(self._ground, options.faults)
        self._kinds: Sequence[str] = kinds
        where = "in memory" if self._ground.disks else str(self._ground.directory)
        self.report = Report(options.nodes, options.seed, lacking=lacking, on_disk=where)
        self._judges = {name: workloads.make(name) for name in options.workloads}
        for kind, why in lacking.items():
            tell(f"left out: {kind}: {why}")

    def go(self) -> Report:
        """Run rounds until the time is up or one fails."""
        options = self._options
        env = {FORGETS: str(options.forgets)} if options.forgets else {}
        try:
            with ChaosCluster(self._ground, options.nodes, env) as cluster:
                # A lying disk drops its last writes whole, since they were not concurrent.
                stage = Stage(cluster, self._ground.network, torn=not options.forgets)
                began = told = time.monotonic()
                left_s = 60 * options.minutes
                while self.report.good and left_s > 0:
                    try:
                        self._round(stage, min(options.round_s, max(left_s, 1.0)))
                    except (Broken, ClientDied, Unavailable) as error:
                        self._broken(stage, str(error))
                    now = time.monotonic()
                    self.report.seconds = now - began
                    left_s = 60 * options.minutes - self.report.seconds
                    if now - told > COMPACTION_RETRY_S or not self.report.good:
                        told = now
                        self._tell(self.report.progress())
        except Unavailable as error:
            self.report.result, self.report.reason = "broken", str(error)
        finally:
            self._ground.close()
        return self.report

    def _round(self, stage: Stage, seconds: float) -> None:
        report, options = self.report, self._options
        report.rounds += 1
        seed = f"{options.seed}/{report.rounds}"
        with tempfile.TemporaryDirectory(prefix="round-", dir=stage.cluster.data_dir) as directory:
            roster = Roster(
                self._ground,
                Path(directory),
                lambda: stage.cluster.endpoints,
                options.seed,
                report.rounds,
            )
            stage.roster = roster
            try:
                for name in options.workloads:
                    for part in range(options.clients):
                        roster.start(name, part, options.tasks)
                self._await(roster, "before the faults", START_S)
                nemesis = Nemesis(stage, self._kinds, seed)
                nemesis.begin()
                try:
                    nemesis.wait(seconds)
                finally:
                    nemesis.end()
                    self._count(stage)
                healed = time.monotonic()
                self._await(roster, "after the faults", GO_ON_S)
                waited_s = time.monotonic() - healed
                report.went_on_s_max = max(report.went_on_s_max, waited_s)
                roster.end()
                for name in options.workloads:
                    if name in workloads.FINISHES:
                        roster.finish(name, FINISH_S)
                self._judge(roster, stage)
            finally:
                roster.close()

    def _await(self, roster: Roster, when: str, timeout_s: float) -> None:
        late = roster.await_done(OPERATIONS_AFTER, timeout_s)
        if late:
            raise Broken(f"{when}: {late} within {timeout_s:g} s")

    def _count(self, stage: Stage) -> None:
        self.report.faults = dict(stage.counts)
        self.report.events = dict(stage.events)
        if self._ground.network is not None:
            self.report.packets = self._ground.network.counts()

    def _judge(self, roster: Roster, stage: Stage) -> None:
        for name, workload in self._judges.items():
            judged = workload.judge(roster.records(name))
            self.report.add(name, judged)
            if judged.failures:
                where = self._keep(stage)
                for one in roster.all:
                    if one.orders.workload == name and one.history.exists():
                        shutil.copy(one.history, where)
                for number, (_, text, svg) in enumerate(judged.failures, 1):
                    (where / f"{name}-{number}.txt").write_text(text, encoding="utf-8")
                    (where / f"{name}-{number}.svg").write_text(svg, encoding="utf-8")
                self._tell(judged.failures[0][1])
                self._tell(f"histories and pictures are in {where}")

    def _broken(self, stage: Stage, reason: str) -> None:
        self.report.result, self.report.reason = "broken", reason
        self._tell(f"what the nodes said is in {self._keep(stage)}")

    def _keep(self, stage: Stage) -> Path:
        """Save the node logs and the fault timeline, and return the directory."""
        where = self._options.failures / f"seed{self.report.seed}-round{self.report.rounds}"
        where.mkdir(parents=True, exist_ok=True)
        for path in stage.cluster.data_dir.glob("*.log"):
            shutil.copy(path, where)
        (where / "faults.txt").write_text("\n".join(stage.diary) + "\n", encoding="utf-8")
        return where
