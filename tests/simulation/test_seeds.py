"""A few seeds of each kind. Use `coterie simulate --seeds 1..1000` for more."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import zlib

import pytest

from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import KINDS, Summary, simulate
from coterie.bench.verification.simulation.workloads import memoize

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", KINDS)
def test_a_run_passes_with_each_fault_alone(kind: str) -> None:
    """Without partitions, because some faults skip or wait in runs with caches or queues."""
    options = Options(seconds=4.0, groups=1, faults=kind)
    # A fault is skipped while it would cost a majority, which may be so for a whole run.
    assert any(simulate(seed, options).faults.get(kind) for seed in range(1, 31))


@pytest.mark.parametrize(
    "options",
    [Options(nodes=1), Options(nodes=5), Options(nodes=7, seconds=3.0), Options(groups=3)],
)
def test_runs_pass_with_other_cluster_options(options: Options) -> None:
    for seed in (1, 2):
        simulate(seed, options)


def test_runs_pass_and_exercise_elections_and_disk_faults() -> None:
    """Leaders change, operations are answered, disks are torn and damaged, else nothing is
    tested."""
    summaries = [simulate(seed) for seed in range(1, 16)]

    def mean(of: str) -> float:
        values: list[int] = [getattr(summary, of) for summary in summaries]
        return sum(values) / len(values)

    assert mean("elections") > 2
    assert mean("operations") > 50
    assert mean("entries") > 100
    # Two of three runs lose power in a write, or have a disk whose damage is noticed.
    assert sum(summary.torn + summary.noticed > 0 for summary in summaries) >= 3


TRACE = """
import gc, zlib
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
gc.set_threshold(THRESHOLD)
lines = []
run = Simulation(SEED, Options(seconds=5.0), echo=lines.append)
note = run.trace.note
def note_bytes(kind, who, what):
    if kind == "frame" and isinstance(what[1], bytes):
        lines.append(what[1].hex())
    note(kind, who, what)
run.trace.note = note_bytes
print(run.run(), len(lines), zlib.crc32("\\n".join(lines).encode()))
"""


def has_most_programs(one: Scenario) -> bool:
    return bool(one.queues and one.topics.names and one.listed_cache and memoize.is_drawn(one))


def nests_during_an_upgrade(one: Scenario) -> bool:
    return bool(one.drawn.detection) and one.deployment.upgrades


@pytest.mark.parametrize("is_wanted", [has_most_programs, nests_during_an_upgrade])
def test_one_seed_gives_one_trace_under_any_hash_seed(is_wanted) -> None:
    """Nor does it matter when the garbage collector runs."""
    seed = next(seed for seed in itertools.count(1) if is_wanted(Scenario(seed, Options())))
    traces = []
    for hash_seed, threshold in (("1", "0"), ("2", "700")):
        run = subprocess.run(
            [
                sys.executable,
                "-c",
                TRACE.replace("SEED", str(seed)).replace("THRESHOLD", threshold),
            ],
            env={
                **os.environ,
                "PYTHONHASHSEED": hash_seed,
                "PYTHONPATH": os.pathsep.join(sys.path),
            },
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert run.returncode == 0, run.stderr
        traces.append(run.stdout)
    assert traces[0] == traces[1]


def test_two_seeds_give_two_traces() -> None:
    def trace(seed: int) -> int:
        lines: list[str] = []
        simulate(seed, Options(seconds=2.0), lines.append)
        return zlib.crc32("\n".join(lines).encode())

    assert trace(1) != trace(2)


def test_tracing_changes_nothing() -> None:
    def run(reported: bool) -> Summary:
        return simulate(3, Options(seconds=3.0), (lambda line: None) if reported else None)

    assert run(True).events == run(False).events
