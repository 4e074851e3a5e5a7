"""Runs with default options find faults that need several features at once."""

import re
from itertools import islice

import pytest

from coterie.bench.verification.simulation.simulator import Failed, Simulation
from coterie.protocols.mesi.home.directory import Directory

from support.safeguards import SAFEGUARDS

pytestmark = pytest.mark.slow

SEEDS = range(1, 5_001)
"""So many that no particular seed matters. A batch ends at its first failure."""


def reorders_with_mixed_caches(run):
    scenario = run.scenario
    volatile = any(not mode.durable for mode in scenario.caches.modes)
    return volatile and scenario.conditions.reorder and not scenario.queues


def rolls_disks_back(run):
    scenario = run.scenario
    return run.faults.weights["rollback_disk"] and not scenario.caches.enabled


@pytest.mark.parametrize(
    ("name", "is_likely", "symptom"),
    [
        (
            "writer_lines_use_the_invalidation_scale",
            reorders_with_mixed_caches,
            r" reads |finds nothing",
        ),
        ("seen_longer_logs_outlast_the_grace", rolls_disks_back, r"without entry|another entry"),
    ],
)
def test_default_seeds_catch_the_removal(name, is_likely, symptom):
    """Only likely and cheap seeds run. The one that fails must pass with the safeguard."""
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Failed) as caught:
        SAFEGUARDS[name].remove(patch)
        for run in filter(is_likely, map(Simulation, SEEDS)):
            run.run()
    assert re.search(symptom, caught.value.cause), caught.value.cause
    Simulation(caught.value.seed).run()


def runs_with_caches():
    return (run for run in map(Simulation, SEEDS) if run.scenario.caches.enabled)


def test_most_runs_with_caches_revalidate_a_lease():
    summaries = [run.run() for run in islice(runs_with_caches(), 10)]
    assert sum("revalidation" in summary.paths for summary in summaries) >= 6


def test_a_renewal_without_the_missed_invalidations_is_caught(monkeypatch):
    monkeypatch.setattr(Directory, "miss", lambda self, holder, name, _: self.remove(holder, name))
    with pytest.raises(Failed, match=r" reads |finds nothing"):
        for run in islice(runs_with_caches(), 30):
            run.run()
