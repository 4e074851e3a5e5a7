"""Each test belongs to exactly one tier, and the scripts report every failure."""

import os
import re
import shutil
import subprocess
import sys
from collections import Counter

import pytest

# These replace the programs that `.ci/full` calls, so that it only says what it would run.
STUB = """#!/bin/sh
case $0 in *pytest | *docker) printf '%s\\t' "$@" >>calls; echo >>calls ;; esac
"""


def collect(root, *options):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    # Some parameters are named differently in each process.
    return Counter(re.findall(r"^tests/([^\s\[]+::\w+)", done.stdout, re.MULTILINE))


def run_full(root, directory, *parts):
    """Run `.ci/full` with stubs. Return its outcome, and the arguments of each run of pytest."""
    shutil.copytree(root / ".ci", directory / ".ci")
    shutil.copytree(root / "tests", directory / "tests", ignore=shutil.ignore_patterns("*.xz"))
    programs = directory / ".venv/bin"
    programs.mkdir(parents=True)
    stubs = [programs / name for name in ("apt-get", "pip", "pytest", "python3")]
    for stub in (*stubs, directory / ".ci/docker"):
        stub.write_text(STUB)
        stub.chmod(0o755)
    (directory / "calls").touch()
    env = {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run([directory / ".ci/full", *parts], env=env, capture_output=True, text=True)
    return done, [call.split("\t") for call in (directory / "calls").read_text().splitlines()]


@pytest.mark.slow
def test_the_tiers_run_every_test_once(root, tmp_path):
    pushed = re.search(r"^check contract pytest (.*)", (root / ".ci/run").read_text(), re.M)[1]
    found = collect(root) + collect(root, *pushed.split())
    folders = {}
    for call in run_full(root, tmp_path)[1]:
        marks, folder = call[call.index("-m") + 1 :][:2]
        folders.setdefault(marks, []).append(folder)
    for marks, its in folders.items():
        found += collect(root, "-m", marks, *its)
    assert found == collect(root, "-m", "slow or not slow", "tests")


def test_a_part_can_be_narrowed_to_a_subfolder(root, tmp_path):
    done, [call] = run_full(root, tmp_path, "nodes/sockets")
    assert done.returncode == 0 and call[:3] == ["-m", "slow", "tests/nodes/sockets"]


@pytest.mark.parametrize("part", ["nothing", "support", "nodes/nothing", "--list"])
def test_an_unknown_part_runs_nothing_and_lists_the_parts(root, tmp_path, part):
    done, calls = run_full(root, tmp_path, "bus", part)
    assert (done.returncode, calls) == (64, [])
    assert "compat contract" in done.stderr


def test_ci_runs_the_readmes_command(root):
    [command] = re.findall(r"^.*\.venv/bin/pytest$", (root / "README.md").read_text(), re.MULTILINE)
    script = (root / ".ci/run").read_text()
    assert f"\nreadme_command() {{\n    {command}\n}}\n" in script
    assert "\ncheck quick readme_command\n" in script


CHECKS = """
set -eu
. "$1/.ci/common"
check first sh -c 'echo FAILED tests/test_a.py::test_a; exit $0' $2
check second sh -c 'exit $0' $3
check third true
summary
"""


@pytest.mark.parametrize("codes", [("0", "0"), ("1", "0"), ("0", "1"), ("1", "1")])
def test_checks_go_on_after_a_failure_and_list_it_at_the_end(root, tmp_path, codes):
    command = ["bash", "-c", CHECKS, "bash", root, *codes]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    first_failed, second_failed = (code == "1" for code in codes)
    assert run.returncode == (first_failed or second_failed), run.stderr
    end = run.stdout.partition("== summary")[2]
    assert ("test_a.py::test_a" in end) == first_failed
    assert bool(re.search(r"^second +FAILED", end, re.MULTILINE)) == second_failed
    assert re.search(r"^third +ok +\d+ s$", end, re.MULTILINE)
