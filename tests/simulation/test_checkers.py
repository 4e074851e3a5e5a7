"""The simulator's checkers can fail: they notice bugs that show in most short batches."""

import pytest

from coterie.bench.verification.simulation.simulator import Failed, simulate

from support.safeguards import SAFEGUARDS

pytestmark = pytest.mark.slow

SEEDS = range(1, 301)
"""Enough that no particular seed matters: a bug that fails one run in twenty is missed in fewer
than one of a million batches."""


@pytest.mark.parametrize("name", [name for name, each in SAFEGUARDS.items() if each.common])
def test_a_checker_reports_a_common_bug(name, monkeypatch):
    safeguard = SAFEGUARDS[name]
    safeguard.remove(monkeypatch)
    with pytest.raises(Failed) as caught:
        for seed in SEEDS:
            simulate(seed, safeguard.options)
    assert f"coterie simulate --seed {seed}{safeguard.options.arguments()}" in str(caught.value)
    assert isinstance(caught.value.__cause__, AssertionError), "a crash, not a checker's report"
