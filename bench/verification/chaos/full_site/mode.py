"""A full site fills the nodes, starts the load, and checks the service after each fault."""

from __future__ import annotations

import contextlib
import random
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from ..observed import WAIT_S
from ..report import row
from ..stepwise.cluster import MIB, Deployment
from ..stepwise.operator import Operator
from ..stepwise.report import Report
from . import records
from .data import Data
from .events import EVENTS, PATIENCE_S, REPAIR_AFTER_S, Faults
from .filling import Filling
from .hoard import Hoard
from .load import Load

SAMPLE_S = 0.05
"""The kernel keeps no peak of `VmData`, so the runner samples it."""

REFILL_CHANCE = 0.5
"""Between two faults."""

PERMITTED = {
    *("ok", "Busy", "Full", "Timeout", "Empty", "HTTP 408", "HTTP 429", "HTTP 503"),
    *("Unavailable", "Indeterminate", "SessionExpired", "LockLost", "StaleLease", "disconnected"),
}
"""The outcomes that overload or a fault can explain."""

STORED, BURST = "stored state", "burst"
"""The kinds of violation."""


def deployment(nodes: int, zones: int, cap_bytes: int, directory: Path | None) -> Deployment:
    return Deployment(
        nodes=nodes,
        directory=directory,
        zones=zones,
        cap_bytes=cap_bytes,
        env={"COTERIE_REPAIR_AFTER": str(REPAIR_AFTER_S)},
        install_plugins=records.install,
    )


def judge_bursts(report: Report, outcomes: Mapping[str, Mapping[str, int]]) -> None:
    """Report the violations of each burst. In a run that broke off, a burst may be empty."""
    for burst, counts in outcomes.items():
        if not report.reason and not counts.get("ok"):
            report.add(BURST, f"of {burst}: no call succeeded")
        for outcome in sorted(counts.keys() - PERMITTED):
            report.add(BURST, f"of {burst} got {counts[outcome]} times {outcome}")


class SiteFigures(msgspec.Struct, kw_only=True):
    """`fills` has the part of its memory limit that the fullest node used after each fill. `stored`
    counts what all fills have added, and `probes` how often the small program was served."""

    node_memory_mib: int
    fills: list[float] = []
    stored: dict[str, int] = {}
    probes: dict[str, int] = {}
    peak_mib: dict[str, dict[str, int]] = {}
    outcomes: dict[str, dict[str, int]] = {}

    def lines(self) -> list[str]:
        lines = [f"{'memory':<12}{self.node_memory_mib} MiB per node"]
        if self.fills:
            lines.append(f"{'fills':<12}{', '.join(f'{ratio:.0%}' for ratio in self.fills)}")
        lines += [*row("stored", self.stored), *row("probes", self.probes)]
        for node, peaks in self.peak_mib.items():
            lines += row(node, {f"MiB peak {name}": mib for name, mib in peaks.items()})
        for burst, counts in self.outcomes.items():
            lines += row(burst, counts)
        return lines


class FullSite:
    """A `Mode`."""

    name = "full-site"
    patience_s = PATIENCE_S

    def __init__(self, operator: Operator, *, kinds: Sequence[str]) -> None:
        cluster, seed = operator.cluster, operator.report.seed
        self.figures = SiteFigures(node_memory_mib=cluster.deployment.cap_bytes // MIB)
        self._operator = operator
        self._cluster = cluster
        self._random = random.Random(f"{seed}/refills")
        self._load = Load(operator)
        self._kinds = kinds

    def begin(self, stack: contextlib.ExitStack) -> None:
        cluster, operator, seed = self._cluster, self._operator, self._operator.report.seed
        self._hoard = stack.enter_context(contextlib.closing(Hoard(cluster, seed, operator.check)))
        self._filling = Filling(cluster, operator, self._hoard, self._kinds, seed)
        client = stack.enter_context(cluster.client(timeout=WAIT_S))
        stack.enter_context(self._sampling())
        stack.callback(self._load.close)
        self._faults = Faults(operator, client, self._load)
        self._data = Data(cluster, client)
        operator.note("fill")
        self._start()

    def _start(self) -> None:
        load = self._load
        self._data.store()
        load.prepare()
        self._fill()
        self._operator.note("the load, without a fault")
        load.start()
        load.wait("no burst", lambda: "" if any(load.outcomes.values()) else "none")

    def inject(self, kind: str) -> str:
        operator, load = self._operator, self._load
        if operator.report.events and self._random.random() < REFILL_CHANCE:
            self._filling.free_part()
            self._fill()
        load.wait("no burst", lambda: "" if load.burst else "a pause")
        EVENTS[kind](self._faults)
        operator.settle()
        self._filling.serve_small_program("after a fault")
        return f"healed: {operator.step}"

    def finish(self) -> None:
        """Free the site, give each burst time to succeed, and look for losses of data."""
        operator, outcomes = self._operator, self._load.outcomes
        self._filling.free_all()
        operator.note("the load, after the last fault")
        self._load.wait(
            "no success", lambda: ", ".join(one for one in outcomes if not outcomes[one]["ok"])
        )
        self._load.close()
        operator.note("the final checks")
        operator.settle()
        self._filling.serve_small_program("at the end")
        for loss in self._data.losses():
            operator.report.add(STORED, f"at the end: {loss}")
        operator.check()

    def conclude(self) -> None:
        figures, report = self.figures, self._operator.report
        figures.stored, figures.probes = dict(self._hoard.added), dict(self._filling.probes)
        figures.outcomes = {burst: dict(counts) for burst, counts in self._load.outcomes.items()}
        for violation in dict.fromkeys(self._hoard.violations):
            report.add(STORED, f"of a fill: {violation}")
        judge_bursts(report, figures.outcomes)

    def _fill(self) -> None:
        self._filling.fill()
        ratio = round(self._cluster.memory_ratio(), 2)
        self.figures.fills.append(ratio)
        self._operator.say(f"after {self._operator.step}, the fullest node is at {ratio:.0%}")

    @contextlib.contextmanager
    def _sampling(self) -> Iterator[None]:
        """Record the nodes' peaks of memory in a thread, for the duration of the block."""
        operator, is_over = self._operator, threading.Event()

        def sample() -> None:
            while not is_over.wait(SAMPLE_S):
                doing = f'during "{operator.step}" (latest burst: {self._load.latest})'
                for index in self._cluster.indexes:
                    peaks = self.figures.peak_mib.setdefault(self._cluster.name(index), {})
                    for name, mib in self._cluster.memory_mib(index).items():
                        peaks[name] = max(peaks.get(name, 0), mib)
                        operator.last_seen[index] = doing

        thread = threading.Thread(target=sample, daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
