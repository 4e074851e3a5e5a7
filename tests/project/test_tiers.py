"""Every test runs in exactly one tier."""

import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from support import tiers


def output(root, *command):
    env = {**os.environ, "PYTEST_ADDOPTS": ""}
    run = subprocess.run(command, cwd=root, env=env, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


def collect(root, *options):
    listing = output(root, sys.executable, "-m", "pytest", "--collect-only", "-q", *options)
    # Some parameters are named differently in each process.
    test = r"^tests/(\S+::\w+(?:\[(?:[a-z]+|cee929fc)(?=[]-]))?)"
    return Counter(re.findall(test, listing, re.MULTILINE))


@pytest.fixture(scope="module")
def everything(root):
    return collect(root, "-m", "slow or not slow")


def test_ci_full_runs_each_slow_part_once(root):
    full = output(root, ".ci/full", "--list").split()
    assert len(full) == len(set(full))
    assert set(tiers.PARTS) - set(full) == {"quick", "gate"}


@pytest.mark.slow
def test_the_tiers_run_every_test_once(root, everything):
    full = output(root, ".ci/full", "--list").split()
    parts = [f"--part={part}" for part in full if part in tiers.PARTS]
    assert collect(root) + collect(root, "--part=gate") + collect(root, *parts) == everything


@pytest.mark.slow
def test_a_renamed_test_does_not_leave_its_tier(everything):
    for prefix in (*tiers.LONG_DETERMINISTIC, *tiers.QUICK_ON_SOCKETS, *tiers.SLOW["gate"]):
        assert any(test.startswith(prefix) for test in everything), prefix


def test_ci_runs_the_readmes_command_and_the_gate(root):
    [command] = re.findall(r"^.*\.venv/bin/pytest$", (root / "README.md").read_text(), re.MULTILINE)
    script = (root / ".ci/run").read_text()
    assert f"\n{command} || exit\n" in script
    assert "\npytest --part gate" in script


def test_contributing_names_every_part(root):
    page = (root / "CONTRIBUTING.md").read_text()
    for part in output(root, ".ci/full", "--list").split():
        assert f"`{part}`" in page
