"""The clients, the checks between events and the figures of a strict run."""

from __future__ import annotations

import contextlib
import sys
import threading
import time

import msgspec

from ..report import row
from ..stepwise.operator import Operator, clock_time
from ..testbed import CONVERGE_S
from . import data
from .checks import ERROR, GROWTH, LOST_LOCK, LOST_WRITE_BACK, REDELIVERY
from .clients import Clients
from .events import EVENTS, Routine
from .growth import JUDGED_FROM_MINUTES, Growth, Samples
from .messages import VETERAN, Assignment, Violation
from .sizes import WORKERS, Sizes

SAMPLE_S = 1.0
PROGRESS_S = 50.0

OF_LATE_CLIENTS = (ERROR, LOST_LOCK, REDELIVERY, LOST_WRITE_BACK)
"""A client that misses a timeout or a lease causes these violations, and no others."""

STARVED_S = 5.0
"""A run is starved if a client was in this time before such a violation."""


class StrictFigures(msgspec.Struct, kw_only=True):
    sizes: Sizes
    operations: dict[str, int] = {}
    queue_bytes: dict[str, int] = {}
    growth: list[Growth] = []
    growth_judged: bool = False

    def lines(self) -> list[str]:
        growth: dict[str, list[str]] = {}
        for one in self.growth:
            growth.setdefault(one.process, []).append(str(one))
        unjudged = f"not judged: that needs Linux and a run of {JUDGED_FROM_MINUTES:g} minutes"
        return [
            f"{'sizes':<12}{self.sizes.near_lines} near lines, {self.sizes.queues} queues",
            *row("operations", self.operations),
            *row("queue bytes", self.queue_bytes),
            *(f"{'growth':<12}{name}: {', '.join(parts)}" for name, parts in growth.items()),
            *([] if self.growth_judged else [f"{'growth':<12}{unjudged}"]),
        ]


class Strict:
    """A `Mode`. Each violation names the step before it."""

    name = "strict"
    patience_s = CONVERGE_S

    def __init__(self, operator: Operator, *, sizes: Sizes, one_dead: bool, minutes: float) -> None:
        self.figures = StrictFigures(sizes=sizes)
        self._operator = operator
        self._cluster = operator.cluster
        self._sizes = sizes
        self._one_dead = one_dead
        self._minutes = minutes
        self._clients = Clients(operator, self._on_client_violation)
        self._routine = Routine(operator, self._clients)
        self._samples = Samples()
        self._reporting = threading.Lock()
        self._logged_errors: dict[int, int] = {}
        self._began = self._progress_at = 0.0

    def begin(self, stack: contextlib.ExitStack) -> None:
        stack.callback(self._clients.close)
        seed, sizes = self._operator.report.seed, self._sizes
        keys, token = self._cluster.add_user()
        with self._cluster.client() as client:
            data.fill(client, sizes)

        def start(name: str, worker: int | None) -> None:
            self._clients.start(
                Assignment(name=name, worker=worker, sizes=sizes, seed=seed, keys=keys, token=token)
            )

        for worker in range(WORKERS):
            start(f"worker{worker + 1}", worker)
        self._routine.publish()
        start("visitors", None)
        self._routine.publish()
        self._operator.say("the clients are ready")
        if self._one_dead:
            time.sleep(3 * sizes.quiet_s)  # Nodes and clients learn the routes.
            self._routine.kill_one(sizes)
        self._began = self._progress_at = time.monotonic()
        self._stay_quiet()

    def inject(self, kind: str) -> str:
        EVENTS[kind](self._routine)
        self._stay_quiet()
        if time.monotonic() < self._progress_at + PROGRESS_S:
            return ""
        self._progress_at = time.monotonic()
        held = (
            f"{name} {usage.memory_kib / 1024:.0f}/{usage.descriptors:.0f}/{usage.threads:.0f}"
            for name, usage in self._samples.latest().items()
        )
        return f"{self._operator.report.result}; MiB/descriptors/threads: {', '.join(held)}"

    def finish(self) -> None:
        growth = self._samples.growth(time.monotonic() - self._began)
        self._operator.note("the clients close")
        self._clients.order(end=True)
        self._check_logs()
        memory, disk = self._cluster.queue_bytes()
        self.figures.queue_bytes = {"in memory": memory, "on disk": disk}
        self._judge_growth(growth)

    def conclude(self) -> None:
        self.figures.operations = self._clients.counts()

    def _stay_quiet(self) -> None:
        """Samples are taken only here, where the cluster always has the same size."""
        cluster = self._cluster
        processes = {
            cluster.name(VETERAN): [cluster.pid(VETERAN)],
            "other nodes": [cluster.pid(index) for index in cluster.living if index != VETERAN],
            **{one.name: [one.process.pid] for one in self._operator.clients},
        }
        for _ in range(round(self._sizes.quiet_s / SAMPLE_S)):
            time.sleep(SAMPLE_S)
            if sys.platform == "linux":
                self._samples.take(time.monotonic() - self._began, processes)
        self._check_logs()

    def _check_logs(self) -> None:
        for index in self._cluster.indexes:
            lines = self._cluster.log(index).splitlines()
            errors = [line for line in lines if " level=error " in line]
            for line in errors[self._logged_errors.get(index, 0) :]:
                self._report(Violation(time.monotonic(), self._cluster.name(index), ERROR, line))
            self._logged_errors[index] = len(errors)

    def _judge_growth(self, growth: list[Growth]) -> None:
        self.figures.growth = growth
        self.figures.growth_judged = bool(growth) and self._minutes >= JUDGED_FROM_MINUTES
        for one in growth:
            if self.figures.growth_judged and one.excessive:
                self._operator.report.add(GROWTH, f"in {one.process}: {one}")

    def _on_client_violation(self, violation: Violation) -> None:
        """The clients share locks and keys, so any of them may have been the late one. What it
        left unfinished can show much later, so a starved run stays starved."""
        report, watch, at_s = self._operator.report, self._operator.watch, violation.at_s
        may_be_late = violation.kind in OF_LATE_CLIENTS
        if may_be_late:
            report.starvation = report.starvation or watch.starved(at_s - STARVED_S, at_s)
        self._report(violation, is_excused=may_be_late and bool(report.starvation))

    def _report(self, violation: Violation, *, is_excused: bool = False) -> None:
        operator = self._operator
        at_s, step = max(entry for entry in operator.timeline if entry[0] <= violation.at_s)
        when = f'{violation.at_s - at_s:.1f} s after "{step}"'
        text = f"in {violation.process}, {when}: {violation.text}"
        with self._reporting:
            if described := operator.report.add(violation.kind, text, is_excused=is_excused):
                operator.say(f"{clock_time(violation.at_s)} {described}")
