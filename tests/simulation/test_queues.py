"""Simulations with queue workloads."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coterie.bench.verification.simulation.mix import LONG_LEASE_US
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import KINDS, Simulation
from coterie.bench.verification.simulation.workloads import queues

pytestmark = pytest.mark.slow

Patch = pytest.MonkeyPatch
OPTIONS = Options(groups=3)


def runs(least: int, options: Options = OPTIONS) -> Iterator[Simulation]:
    """Runs that have queues, by rising seeds."""
    for seed in range(least, least + 1_000):
        sim = Simulation(seed, options)
        if sim.checkers.queues.names:
            yield sim


def test_runs_with_queues_pass() -> None:
    counts: dict[str, int] = {}
    for _, sim in zip(range(6), runs(1), strict=False):
        sim.run()
        for name, count in sim.checkers.queues.counts.items():
            counts[name] = counts.get(name, 0) + count
    assert all(counts.values()), f"else nothing was tested: {counts}"


def test_a_primary_cut_off_from_the_others_takes_no_puts() -> None:
    """Clients are on both sides of the partition. No confirmed put is lost."""
    for _, sim in zip(range(2), runs(100, Options(groups=3, faults="isolate")), strict=False):
        sim.run()
        assert sim.faults.counts["isolate"] > 0


@pytest.fixture
def outages_meet_prefetching(monkeypatch: Patch) -> None:
    """Every client prefetches, and an outage begins only while a buffer holds a job."""
    outage, weight = KINDS["outage"]

    def outage_if_prefetched(faults, node):
        if faults.clients.checkers.queues.prefetched():
            outage(faults, node)

    monkeypatch.setattr(queues, "FAST_SHARE", 1.0)
    monkeypatch.setitem(KINDS, "outage", (outage_if_prefetched, weight))


@pytest.mark.usefixtures("outages_meet_prefetching")
def test_prefetched_jobs_survive_a_long_outage() -> None:
    outages = (
        sim.run().faults.get("outage", 0)
        for sim in runs(1, Options(groups=3, faults="outage"))
        if all(queue.visibility_us == LONG_LEASE_US for queue in sim.scenario.queues.values())
    )
    assert any(outages)


@pytest.mark.parametrize(
    "path", ["full_of_dead_letters", "outranked_setting", "swept_queue", "spared_queue"]
)
def test_the_rules_of_dead_letters_and_settings_hold_under_faults(path: str) -> None:
    for _, sim in zip(range(20), runs(1), strict=False):
        sim.scenario.squeezes = True
        sim.run()
        if path in sim.checkers.reached:
            return
    pytest.fail("nothing was tested")
