"""Runs with default options reach the revalidation of leases, and check it."""

from itertools import count, islice

import pytest

from coterie.bench.verification.simulation.simulator import Failed, Simulation
from coterie.protocols.mesi.home.directory import Directory

pytestmark = pytest.mark.slow


def runs_with_caches():
    return (run for run in map(Simulation, count(1)) if run.scenario.caches.enabled)


def test_most_runs_with_caches_revalidate_a_lease():
    summaries = [run.run() for run in islice(runs_with_caches(), 10)]
    assert sum("revalidation" in summary.paths for summary in summaries) >= 6


def test_a_renewal_without_the_missed_invalidations_is_caught(monkeypatch):
    monkeypatch.setattr(Directory, "miss", lambda self, holder, name, _: self.remove(holder, name))
    with pytest.raises(Failed, match=r" reads |finds nothing"):
        for run in islice(runs_with_caches(), 30):
            run.run()
