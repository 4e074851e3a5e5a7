"""The simulator's write-back history check catches removed safeguards."""

import pytest

from coterie.bench.verification.simulation.checkers.takeovers import TakeoverChecker
from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Failed, simulate
from coterie.protocols.mesi.cacher.dirty import DirtyLines
from coterie.protocols.mesi.home.writes import WriteScheduler

OPTIONS = Options(seconds=4)


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "name"), [(WriteScheduler, "_recall"), (DirtyLines, "withhold")])
def test_the_removal_gives_a_stale_read(owner, name, monkeypatch):
    monkeypatch.setattr(owner, name, lambda *arguments: None)
    monkeypatch.setattr(TakeoverChecker, "start", lambda _: None)  # It may notice first.
    with pytest.raises(Failed, match=r"reads \d+ from \w+/w\d+ after"):
        for seed in range(1, 200):
            if any(mode.write_back for mode in Scenario(seed, OPTIONS).caches.modes):
                simulate(seed, OPTIONS)
