"""Starts a process for each interface and system, and lets those of an interface take turns."""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby

import click
import msgspec

from ...harness.processes import Worker, WorkerFailed, WorkerFunction
from ...harness.runs import in_turns
from ..report import MICROSECONDS, OURS, Row, row_of
from ..systems.base import System
from . import trials
from .apis.base import Backlog, Site
from .rows import CELLS, INTERFACES


def measure_cells(
    systems: Mapping[str, System], names: Sequence[str], seconds: float, pairs: int
) -> tuple[dict[str, Row], dict[str, str]]:
    """Return the rows that ran, and why each of the others failed."""
    rows: dict[str, Row] = {}
    failures: dict[str, str] = {}
    for key, group in groupby(names, lambda name: CELLS[name].interface):
        interface, left = INTERFACES[key], deque(group)
        chosen = {name: systems[name] for name in (OURS, *interface.rivals) if name in systems}
        while left:  # A failure ends the processes, so the remaining rows get new ones.
            with contextlib.ExitStack() as stack:
                workers = {}
                for name, system in chosen.items():
                    if interface.is_volatile:
                        stack.enter_context(system.without_log())
                    site = stack.enter_context(site_of(system))
                    load = trials.SweepLoad(site, system.pids(), list(left), seconds, pairs)
                    workers[name] = stack.enter_context(process_group(trials.run, load))
                try:
                    while left:
                        row = left.popleft()
                        rows[row] = _measure(row, workers, pairs)
                        step = f"[{len(rows) + len(failures)}/{len(names)}]"
                        times = ", ".join(f"{k} {v:.1f}" for k, v in rows[row].medians.items())
                        click.echo(f"{step} {row}: {times} {MICROSECONDS}", err=True)
                    _finish(list(workers.values()))
                except WorkerFailed as error:
                    failures[row] = f"{row} failed {error}"
                    click.echo(failures[row], err=True)
    return rows, failures


@contextlib.contextmanager
def site_of(system: System, backlog: Backlog | None = None) -> Iterator[Site]:
    with tempfile.TemporaryDirectory(prefix="coterie-compare-") as directory:
        queue = f"q{secrets.token_hex(16)}"
        yield Site(system.name, system.urls(), system.http, directory, queue, backlog)


@contextlib.contextmanager
def process_group(function: WorkerFunction, load: msgspec.Struct) -> Iterator[Worker]:
    with Worker(function, load) as worker:
        try:
            yield worker
        finally:
            with contextlib.suppress(ProcessLookupError):  # A framework's worker may be left.
                os.killpg(worker.process.pid, signal.SIGKILL)


def reply(worker: Worker) -> list[float]:
    """Read the figures of a line that `trials.py` describes, or raise its failure."""
    word, _, rest = worker.expect("").partition(" ")
    if word not in ("ready", "done"):
        raise WorkerFailed(rest or "its process exited; see its message above")
    return list(map(float, rest.split()))


def _measure(row: str, workers: Mapping[str, Worker], pairs: int) -> Row:
    def one_round(name: str) -> list[float]:
        workers[name].signal()
        try:
            return [round(figure, 3) for figure in reply(workers[name])]
        except WorkerFailed as error:
            raise WorkerFailed(f"on {name}: {error}") from error

    # One at a time, because each measures how many calls fit into a round.
    for name in workers:
        one_round(name)
    runs = in_turns({name: partial(one_round, name) for name in workers}, pairs)
    real, cpu = ({name: [run[n] for run in runs[name]] for name in runs} for n in (0, 1))
    return row_of(row, MICROSECONDS, real, row_of(row, MICROSECONDS, cpu))


def _finish(workers: Sequence[Worker]) -> None:
    """Let the clients close, so that the servers hold nothing for them in later rows."""
    for worker in workers:
        worker.signal()
    for worker in workers:
        worker.process.wait()
