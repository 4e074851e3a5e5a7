"""Removing any safeguard must make a test fail.

The simulator catches most removals within a few seeds. The others name a unit test, which runs in a
subprocess: `pytest --without SAFEGUARD tests/…`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.bench.verification.simulation.simulator import Failed, simulate

from support.safeguards import SAFEGUARDS

pytestmark = pytest.mark.slow

SEEDS = range(1, 61)
"""The rarest removal left to the simulator fails about one seed in six."""

PYTEST = (sys.executable, "-m", "pytest", "-p", "xdist", "-n0", "-q", "--tb=no")
ASSERTED = re.compile(
    r"^FAILED .* - (assert|AssertionError|Failed: DID NOT RAISE|support.cache_harness.Stale)", re.M
)


@pytest.mark.parametrize("name", [name for name, of in SAFEGUARDS.items() if not of.test])
def test_the_simulator_catches_the_removal(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    remove, options, _ = SAFEGUARDS[name]
    remove(monkeypatch)
    for seed in SEEDS:
        try:
            simulate(seed, options)
        except Failed as failed:
            assert f"coterie simulate --seed {seed}{options.arguments()}" in str(failed)
            assert isinstance(failed.__cause__, AssertionError), "a defect, not a broken promise"
            return
    pytest.fail(f"{len(SEEDS)} runs went well without the rule: {remove.__doc__}")


@pytest.mark.parametrize("name", [name for name, of in SAFEGUARDS.items() if of.test])
def test_a_unit_test_catches_the_removal(name: str, root: Path) -> None:
    test = SAFEGUARDS[name].test
    run = subprocess.run(
        [*PYTEST, "--without", name, f"tests/{test}"],
        cwd=root,
        env={**os.environ, "COLUMNS": "400", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout + run.stderr
    assert ASSERTED.search(run.stdout), run.stdout
