"""One cluster and one set of clients, from the first event to the last.

A `Mode` supplies the clients, the events and the checks. The run goes on after a violation, so that
a long one reports all that it finds.
"""

from __future__ import annotations

import contextlib
import http.client
import random
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

import msgspec

from .....clients.errors import CoterieError
from ..testbed import Broken, Starved
from .cluster import Deployment, SiteCluster
from .operator import Operator, clock_time
from .report import Figures, Report

ERRORS = (Broken, CoterieError, OSError, http.client.HTTPException, subprocess.TimeoutExpired)


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The logs of a failed run go to `failures`."""

    minutes: float
    seed: int
    events: tuple[str, ...]
    deployment: Deployment
    failures: Path | None


class Mode(Protocol):
    """Its methods add violations to the operator's report, and raise if the run cannot go on."""

    name: str
    patience_s: float
    """How long any condition may take."""

    @property
    def figures(self) -> Figures: ...

    def begin(self, stack: contextlib.ExitStack) -> None:
        """Store the data and start the clients. `stack` closes before `conclude`."""

    def inject(self, kind: str) -> str:
        """Cause one event, and check what follows. Return the text for a line of progress."""

    def finish(self) -> None:
        """The checks after the last event."""

    def conclude(self) -> None:
        """Complete the figures, also of a run that broke off."""


class Run:
    def __init__(
        self, options: Options, make_mode: Callable[[Operator], Mode], echo: Callable[[str], None]
    ) -> None:
        self._options = options
        self._cluster = SiteCluster(options.deployment)
        self._report = Report(nodes=options.deployment.nodes, seed=options.seed)
        self._operator = Operator(self._cluster, self._report, echo)
        self._mode = make_mode(self._operator)
        self._operator.patience_s = self._mode.patience_s
        self._report.figures = self._mode.figures

    def go(self) -> Report:
        report, operator = self._report, self._operator
        try:
            self._cluster.start()
        except CoterieError as error:
            report.end("broken", str(error))
            return report
        with self._cluster, operator.watch:
            with contextlib.ExitStack() as stack:
                stack.callback(operator.close_clients)
                try:
                    self._mode.begin(stack)
                    self._run_events()
                    self._mode.finish()
                except ERRORS as error:
                    ended = operator.ended_nodes()
                    result = "starved" if isinstance(error, Starved) and not ended else "broken"
                    report.end(result, ended or f'during "{operator.step}": {error}')
            report.seconds = operator.seconds
            report.not_reached = [k for k in self._options.events if k not in report.events]
            self._mode.conclude()
            if report.result != "clean" and self._options.failures is not None:
                self._keep_logs(self._options.failures / f"seed{report.seed}-{self._mode.name}")
        return report

    def _run_events(self) -> None:
        events = self._report.events
        deadline = time.monotonic() + 60 * self._options.minutes
        for kind in self._kinds():
            if progress := self._mode.inject(kind):
                self._operator.say(progress)
            events[kind] = events.get(kind, 0) + 1
            if time.monotonic() > deadline:
                return

    def _kinds(self) -> Iterator[str]:
        """Every kind comes once before any repeats, so the thirds of a run are alike."""
        kinds = self._options.events
        source = random.Random(f"{self._options.seed}/order")
        while True:
            yield from source.sample(kinds, len(kinds))

    def _keep_logs(self, where: Path) -> None:
        where.mkdir(parents=True, exist_ok=True)
        for path in self._cluster.data_dir.glob("*.log*"):
            shutil.copy(path, where)
        lines = [f"{clock_time(at_s)} {step}\n" for at_s, step in self._operator.timeline]
        (where / "events.txt").write_text("".join(lines), encoding="utf-8")
        self._operator.say(f"logs and events are in {where}")
