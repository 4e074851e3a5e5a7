"""A run of a full site: it fills the nodes, starts the load, and injects one fault at a time."""

from __future__ import annotations

import contextlib
import http.client
import random
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from .....clients.errors import CoterieError
from ..observed import WAIT_S
from ..testbed import Broken
from .cluster import MIB, CappedCluster
from .data import Data
from .events import EVENTS, Operator
from .filling import Filling
from .hoard import Hoard
from .load import Load
from .report import SiteReport

SAMPLE_S = 0.05
"""The kernel keeps no peak of `VmData`, so the runner samples it."""

REFILL_CHANCE = 0.5
"""After each fault."""

ERRORS = (Broken, CoterieError, OSError, http.client.HTTPException, subprocess.TimeoutExpired)


class SiteOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes' data goes below `directory`, and the logs of a failed run to `failures`."""

    minutes: float
    nodes: int
    zones: int
    node_memory_bytes: int
    seed: int
    events: tuple[str, ...]
    kinds: tuple[str, ...]
    directory: Path | None
    failures: Path | None


class SiteRun:
    def __init__(self, options: SiteOptions, echo: Callable[[str], None]) -> None:
        cap = options.node_memory_bytes
        self.report = SiteReport(nodes=options.nodes, node_memory_mib=cap // MIB, seed=options.seed)
        self._options = options
        self._echo = echo
        self._cluster = CappedCluster(options.nodes, options.zones, cap, options.directory)
        self._load = Load(self._cluster, options.seed)
        self._began = time.monotonic()
        self._last_seen: dict[int, str] = {}
        """What the run was doing when each node was last seen alive."""

    def go(self) -> SiteReport:
        try:
            self._cluster.start()
        except CoterieError as error:
            self.report.judge([str(error)], [])
            return self.report
        with self._cluster, self._cluster.client(timeout=WAIT_S) as client:
            operator = Operator(self._cluster, client, self._load, self._options.seed)
            data = Data(self._cluster, client)
            hoard = Hoard(self._cluster, self._options.seed, operator.check)
            filling = Filling(
                self._cluster, operator, hoard, self._options.kinds, self._options.seed
            )
            broken: list[str] = []
            losses: list[str] = []
            with (
                contextlib.closing(hoard),
                self._sampling(operator),
                contextlib.closing(self._load),
            ):
                try:
                    self._begin(operator, data, filling)
                    self._run_events(operator, filling)
                    losses = self._finish(operator, data, filling)
                except ERRORS as error:
                    broken = self._ended() or [f'during "{operator.step}": {error}']
            self.report.stored = dict(hoard.added)
            self.report.probes = dict(filling.probes)
            self._conclude(broken, [*dict.fromkeys(hoard.violations), *losses])
        return self.report

    def _begin(self, operator: Operator, data: Data, filling: Filling) -> None:
        data.store()
        self._load.prepare()
        self._fill(operator, filling)
        operator.step = "the load, without a fault"
        self._load.start()
        operator.wait("no burst", lambda: "" if any(self._load.outcomes.values()) else "none")

    def _fill(self, operator: Operator, filling: Filling) -> None:
        filling.fill()
        ratio = round(self._cluster.memory_ratio(), 2)
        self.report.fills.append(ratio)
        self._say(f"after {operator.step}, the fullest node is at {ratio:.0%}")

    def _run_events(self, operator: Operator, filling: Filling) -> None:
        """Every kind of event comes once before any repeats."""
        kinds = self._options.events
        source = random.Random(f"{self._options.seed}/order")
        deadline = time.monotonic() + 60 * self._options.minutes
        while True:
            for kind in source.sample(kinds, len(kinds)):
                operator.wait("no burst", lambda: "" if self._load.burst else "a pause")
                EVENTS[kind](operator)
                operator.settle()
                filling.serve_small_program("after a fault")
                self.report.events[kind] = self.report.events.get(kind, 0) + 1
                self._say(f"healed: {operator.step}")
                if time.monotonic() > deadline:
                    return
                if source.random() < REFILL_CHANCE:
                    filling.free_part()
                    self._fill(operator, filling)

    def _finish(self, operator: Operator, data: Data, filling: Filling) -> list[str]:
        """Free the site, give each burst time to succeed, and return the losses of data."""
        filling.free_all()
        outcomes = self._load.outcomes
        operator.step = "the load, after the last fault"
        operator.wait("no success", lambda: ", ".join(b for b in outcomes if not outcomes[b]["ok"]))
        self._load.close()
        operator.step = "the final checks"
        operator.settle()
        filling.serve_small_program("at the end")
        losses = data.losses()
        operator.check()
        return losses

    def _ended(self) -> list[str]:
        ended = self._cluster.ended()
        return [f"{self._last_seen.get(index, 'at once')}: {ended[index]}" for index in ended]

    def _conclude(self, broken: list[str], losses: list[str]) -> None:
        report = self.report
        report.seconds = time.monotonic() - self._began
        report.outcomes = {burst: dict(counts) for burst, counts in self._load.outcomes.items()}
        report.not_reached = [kind for kind in self._options.events if kind not in report.events]
        report.judge(broken, losses)
        if report.failures and self._options.failures is not None:
            where = self._options.failures / f"seed{self._options.seed}-full-site"
            where.mkdir(parents=True, exist_ok=True)
            for path in self._cluster.data_dir.glob("*.log*"):
                shutil.copy(path, where)
            self._echo(f"the logs are in {where}")

    @contextlib.contextmanager
    def _sampling(self, operator: Operator) -> Iterator[None]:
        """Record the nodes' peaks of memory in a thread, for the duration of the block."""
        is_over = threading.Event()

        def sample() -> None:
            while not is_over.wait(SAMPLE_S):
                doing = f'during "{operator.step}" (latest burst: {self._load.latest})'
                for index in self._cluster.indexes:
                    peaks = self.report.peak_mib.setdefault(self._cluster.name(index), {})
                    for name, mib in self._cluster.memory_mib(index).items():
                        peaks[name] = max(peaks.get(name, 0), mib)
                        self._last_seen[index] = doing

        thread = threading.Thread(target=sample, daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def _say(self, text: str) -> None:
        self._echo(f"{time.monotonic() - self._began:5.0f} s  {text}")
