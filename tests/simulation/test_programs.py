"""Seeds that exercise the code between a user's call and the client's core.

Each test is the case of a safeguard in `support/safeguards_api.py`, so it names no single seed.
"""

import itertools

import pytest

from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Failed, Simulation
from coterie.bench.verification.simulation.workloads import lasting_locks, locks, pool, queues

pytestmark = pytest.mark.slow


def paths_of(workload, is_wanted, runs, groups=2, faults="pause_client"):
    """Run only one workload, by default with no fault but frozen clients."""
    options, paths = Options(seconds=6.0, groups=groups, faults=faults), set()
    seeds = (seed for seed in itertools.count(1) if is_wanted(Scenario(seed, options)))
    for seed in itertools.islice(seeds, runs):
        simulation = Simulation(seed, options)
        simulation.clients.workloads = (workload,)
        try:
            paths.update(simulation.run().paths)
        except Failed as failed:
            raise failed.__cause__ from None
    return paths


def only_consumers(process):
    """Other kinds of worker would take most jobs, and leave few to meet a freeze."""
    user = queues.QueueUser(process)

    async def consume_then_drain():
        while not process.finishing:
            await process.attempt(user._any().consume())
        await user._get_until_drained()

    process.spawn(consume_then_drain())
    for _ in range(3):
        process.repeat(user._put, cancels=0.0)


def test_a_job_gets_its_whole_time_limit(monkeypatch):
    monkeypatch.setattr(pool, "HICCUPS", (0.05,))
    assert "time_limit" in paths_of(only_consumers, lambda one: len(one.queues) == 1, runs=40)


def test_a_victim_keeps_the_locks_of_its_blocks():
    paths = paths_of(locks.start, lambda one: one.drawn.detection, runs=40, groups=1)
    assert {"deadlock_in_block", "deadlock_through_nesting"} <= paths


def test_a_lock_outlasts_the_session_that_took_it():
    def is_wanted(scenario):
        return scenario.stream("lasting locks").random() < lasting_locks.SHARE

    paths = paths_of(lasting_locks.start, is_wanted, runs=30, groups=1, faults="")
    assert {"grant_confirmed", "timed_lock_outlasted"} <= paths
