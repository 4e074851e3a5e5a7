"""A strict run: one cluster and one set of clients, from its first event to its last.

It goes on after a violation, so that a long run reports all that it finds.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from .....clients.errors import CoterieError
from ..testbed import Broken
from . import data
from .checks import ERROR
from .clients import ClientProcess, Clients
from .cluster import StrictCluster
from .events import EVENTS, Operator
from .growth import Samples
from .messages import VETERAN, Assignment, Violation
from .report import StrictReport
from .sizes import WORKERS, Sizes

SAMPLE_S = 1.0
PROGRESS_S = 50.0


class StrictOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes' data goes below `directory`, and the logs of a failed run to `failures`."""

    minutes: float
    nodes: int
    seed: int
    sizes: Sizes
    events: tuple[str, ...]
    one_dead: bool
    keys: bool
    directory: Path | None
    failures: Path


class StrictRun:
    def __init__(self, options: StrictOptions, echo: Callable[[str], None]) -> None:
        self.report = StrictReport(nodes=options.nodes, seed=options.seed, sizes=options.sizes)
        self._options = options
        self._echo = echo
        self._cluster = StrictCluster(options.nodes, options.directory, keys=options.keys)
        self._clients = Clients()
        self._operator = Operator(self._cluster, self._clients, options.seed, self._note)
        self._samples = Samples()
        self._timeline = [(time.monotonic(), "start")]
        self._reporting = threading.Lock()
        self._logged_errors: dict[int, int] = {}

    def go(self) -> StrictReport:
        report = self.report
        with contextlib.ExitStack() as stack:
            started = False
            try:
                stack.enter_context(self._cluster)
                started = True
                with contextlib.closing(self._clients):
                    self._start_clients()
                    self._run_events()
                    self._finish()
            except (Broken, CoterieError) as error:
                report.result = "broken"
                report.reason = f'after "{self._timeline[-1][1]}": {error}'
            report.operations = self._clients.counts()
            report.not_reached = [k for k in self._options.events if k not in report.events]
            if started and report.result != "clean":
                self._keep_logs()
        return report

    def _start_clients(self) -> None:
        options = self._options
        keys, token = self._cluster.add_user()
        with self._cluster.client() as client:
            data.fill(client, options.sizes)

        def start(name: str, worker: int | None) -> None:
            assignment = Assignment(
                name=name, worker=worker, sizes=options.sizes, seed=options.seed, keys=keys,
                token=token,
            )  # fmt: skip
            process = ClientProcess(assignment, self._cluster.data_dir, self._violated)
            self._clients.processes.append(process)

        for worker in range(WORKERS):
            start(f"worker{worker + 1}", worker)
        self._operator.publish()
        start("visitors", None)
        self._operator.publish()
        self._echo(f"the clients are ready after {time.monotonic() - self._timeline[0][0]:.0f} s")
        if options.one_dead:
            time.sleep(3 * options.sizes.quiet_s)  # Nodes and clients learn the routes.
            self._operator.kill_one(options.sizes)

    def _run_events(self) -> None:
        report = self.report
        began = time.monotonic()
        progress_at = began + PROGRESS_S
        for kind in self._kinds():
            self._stay_quiet(began)
            self._check_logs()
            report.seconds = time.monotonic() - began
            if report.seconds >= 60 * self._options.minutes:
                return
            if time.monotonic() > progress_at:
                progress_at = time.monotonic() + PROGRESS_S
                self._echo(self._progress())
            EVENTS[kind](self._operator)
            report.events[kind] = report.events.get(kind, 0) + 1

    def _kinds(self) -> Iterator[str]:
        """Every kind comes once before any repeats, so the thirds of a run are alike."""
        kinds = self._options.events
        source = random.Random(f"{self._options.seed}/order")
        while True:
            yield from source.sample(kinds, len(kinds))

    def _stay_quiet(self, began: float) -> None:
        """Samples are taken only here, where the cluster always has the same size."""
        cluster = self._cluster
        others = [index for index in self._operator.living if index != VETERAN]
        processes = {
            cluster.name(VETERAN): [cluster.pid(VETERAN)],
            "other nodes": [cluster.pid(index) for index in others],
            **{one.name: [one.process.pid] for one in self._clients.processes},
        }
        for _ in range(round(self._options.sizes.quiet_s / SAMPLE_S)):
            time.sleep(SAMPLE_S)
            if sys.platform == "linux":
                self._samples.take(time.monotonic() - began, processes)

    def _finish(self) -> None:
        self._note("the clients close")
        self._clients.order(end=True)
        self._check_logs()
        memory, disk = self._cluster.queue_bytes()
        self.report.queue_bytes = {"in memory": memory, "on disk": disk}
        self.report.add_growth(self._samples.growth(self.report.seconds), self._options.minutes)

    def _check_logs(self) -> None:
        for index in self._cluster.indexes:
            lines = self._cluster.log(index).splitlines()
            errors = [line for line in lines if " level=error " in line]
            for line in errors[self._logged_errors.get(index, 0) :]:
                self._violated(Violation(time.monotonic(), self._cluster.name(index), ERROR, line))
            self._logged_errors[index] = len(errors)

    def _note(self, event: str) -> None:
        self._timeline.append((time.monotonic(), event))

    def _violated(self, violation: Violation) -> None:
        with self._reporting:
            if text := self.report.add(violation, self._timeline):
                self._echo(f"{_clock_time(violation.at_s)} {text}")

    def _progress(self) -> str:
        report = self.report
        held = (
            f"{name} {usage.memory_kib / 1024:.0f}/{usage.descriptors:.0f}/{usage.threads:.0f}"
            for name, usage in self._samples.latest().items()
        )
        return (
            f"{report.seconds / 60:6.1f} min  {sum(report.events.values())} events: "
            f"{report.result}; MiB/descriptors/threads: {', '.join(held)}"
        )

    def _keep_logs(self) -> None:
        where = self._options.failures / f"seed{self._options.seed}-strict"
        where.mkdir(parents=True, exist_ok=True)
        for path in self._cluster.data_dir.glob("*.log*"):
            shutil.copy(path, where)
        lines = [f"{_clock_time(at_s)} {event}\n" for at_s, event in self._timeline]
        (where / "events.txt").write_text("".join(lines), encoding="utf-8")
        self._echo(f"logs and events are in {where}")


def _clock_time(at_s: float) -> str:
    """A monotonic time as the nodes' logs would show it."""
    wall = datetime.fromtimestamp(time.time() - time.monotonic() + at_s, UTC)
    return wall.time().isoformat("milliseconds")
