"""Figures must not flatter: percentiles, medians, and latencies at a fixed rate."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import click
import pytest

from coterie.bench import harness
from coterie.bench.harness import loops
from coterie.bench.harness.figures import Figures, milliseconds, table
from coterie.bench.harness.loops import Load, background, closed_loop, paced_loop
from coterie.bench.harness.options import Finite
from coterie.bench.harness.processes import Worker, WorkerFailed, expect_all
from coterie.bench.harness.runs import in_turns, middle, paired_ratio
from coterie.bench.workloads import bare, queue_load


def figures(rate: float) -> Figures:
    return Figures("run", 1, 1.0, "fsync", int(rate), rate, 1.0, 2.0, 3.0, 4.0, {"node1": 0.5})


@pytest.mark.parametrize(
    ("share", "expected"), [(0.5, 50.0), (0.95, 95.0), (0.99, 99.0), (1.0, 100.0), (0.001, 1.0)]
)
def test_percentiles_are_the_nearest_rank(share: float, expected: float) -> None:
    assert milliseconds([n / 1000 for n in range(1, 101)], share) == expected


def test_percentiles_of_zero_or_one_sample_are_defined() -> None:
    assert milliseconds([], 0.5) == 0.0
    assert milliseconds([0.004], 0.5) == milliseconds([0.004], 0.99) == 4.0


def test_the_middle_run_is_one_that_happened() -> None:
    assert middle([10.0, 500.0, 90.0], float) == 90.0


@pytest.mark.parametrize("rates", [[90.0, 10.0], [10.0, 90.0], [20.0, 90.0, 30.0, 10.0]])
def test_of_two_middle_runs_the_earlier_is_shown(rates) -> None:
    assert middle(rates, float) == rates[0]


def test_variants_take_turns_at_going_first() -> None:
    clock = iter(range(6)).__next__
    assert in_turns({"a": clock, "b": clock}, 3) == {"a": [0, 3, 4], "b": [1, 2, 5]}


def test_a_ratio_is_the_median_of_the_rounds_that_have_a_reference() -> None:
    assert paired_ratio([10, 20, 90, 5], [100, 40, 300, 0]) == 0.3
    assert paired_ratio([10], []) is None


def test_a_load_is_split_without_loss() -> None:
    load = Load(endpoints=[], tasks=10, seconds=1.0, rate=100.0)
    assert [part.numbers for part in load.split(3)] == [range(4), range(4, 7), range(7, 10)]
    assert sum(part.rate for part in load.split(3)) == pytest.approx(100.0)
    assert [part.tasks for part in load.split(64)] == [1] * 10


def test_paced_processes_take_turns() -> None:
    load = Load(endpoints=[], tasks=4, seconds=1.0, rate=4.0)
    assert [part.offset_s for part in load.split(4)] == [0.0, 0.25, 0.5, 0.75]


def test_a_rate_above_capacity_does_not_prolong_the_run(monkeypatch) -> None:
    calls = []

    async def operation() -> None:
        calls.append(None)

    monkeypatch.setattr(loops, "time", SimpleNamespace(perf_counter=lambda: len(calls)))
    asyncio.run(paced_loop([operation], 3, 10, lambda _: None))  # each call takes a second
    assert len(calls) == 3


@pytest.mark.parametrize("text", ["nan", "inf", "-1"])
def test_a_rate_must_be_finite_and_in_range(text) -> None:
    with pytest.raises(click.BadParameter):
        Finite(0).convert(text, None, None)


def test_a_dead_worker_is_noticed_while_an_earlier_one_still_runs() -> None:
    settings = bare.NodeSettings("relaxed")
    with Worker(bare.serve, settings) as running, Worker(bare.serve, settings) as dying:
        assert len(list(expect_all([running, dying], "ready"))) == 2
        dying.process.kill()
        with pytest.raises(WorkerFailed):
            next(expect_all([running, dying], "done"))


def test_the_bare_path_fails_if_its_leader_does_not_respond(monkeypatch) -> None:
    monkeypatch.setattr(bare, "WAIT_S", 0.01)
    with pytest.raises(WorkerFailed, match="do not respond"):
        asyncio.run(bare.drive("inproc://nobody", 1, 0.01))


def test_the_error_of_a_consumer_fails_the_queue_benchmark() -> None:
    queue, parent = MagicMock(), MagicMock()
    queue.get_many.side_effect = LookupError
    load = queue_load.QueueLoad(endpoints=[], seconds=0.01, role="consume", queues=["q"], batch=2)
    with pytest.raises(LookupError):
        asyncio.run(queue_load.consume(load, [queue], parent))
    parent.done.assert_not_called()


def test_a_closed_loop_counts_what_ended_in_time() -> None:
    latencies: list[float] = []
    calls = 0

    async def operation() -> None:
        nonlocal calls
        calls += 1
        await asyncio.sleep(0)

    asyncio.run(closed_loop([operation], 0.01, latencies.append))
    assert calls - 1 <= len(latencies) <= calls


def test_at_a_fixed_rate_a_stall_counts_for_all_that_had_to_wait() -> None:
    """The error this avoids: one slow operation, recorded once, hides all those it delayed."""
    latencies: list[float] = []
    stall_s = 0.05
    calls = 0

    async def operation() -> None:
        nonlocal calls
        calls += 1
        if calls == 1:
            until = time.perf_counter() + stall_s
            while time.perf_counter() < until:
                await asyncio.sleep(0)

    async def run() -> None:
        async with background([paced_loop([operation], 600, 10 / stall_s, latencies.append)]):
            while len(latencies) < 6:
                await asyncio.sleep(0.01)

    asyncio.run(run())
    assert latencies[0] >= stall_s
    # Those due during the stall waited for its end.
    assert latencies[1] >= stall_s * 0.9
    assert latencies[5] >= stall_s * 0.5


def test_the_error_of_a_background_task_is_raised_by_its_check() -> None:
    async def fail() -> None:
        raise LookupError

    async def run() -> None:
        async with background([fail()]) as check:
            await asyncio.sleep(0)
            check()

    with pytest.raises(LookupError):
        asyncio.run(run())


def test_the_cache_workers_import_outside_the_package_as_a_baseline_needs() -> None:
    code = f"import sys; sys.path.insert(0, {str(Path(harness.__file__).parents[2])!r}); "
    command = [sys.executable, "-P", "-c", code + "import bench.workloads.cache_load"]
    run = subprocess.run(command, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr


def test_the_table_names_durability_and_cpu() -> None:
    text = table([figures(12_345.0)])
    assert "12,345" in text
    assert "fsync" in text
    assert "node1 0.5" in text
