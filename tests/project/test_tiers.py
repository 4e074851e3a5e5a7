"""Every test runs in exactly one part, and a change selects the parts that it can affect."""

import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from support import affected, tiers


def output(root, *command):
    env = {**os.environ, "PYTEST_ADDOPTS": ""}
    run = subprocess.run(command, cwd=root, env=env, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


def collect(root, *options):
    listing = output(root, sys.executable, "-m", "pytest", "--collect-only", "-q", *options)
    # Some parameters are named differently in each process.
    test = r"^tests/(\S+::\w+(?:\[[a-z]+(?=[]-]))?)"
    return Counter(re.findall(test, listing, re.MULTILINE))


@pytest.fixture(scope="module")
def everything(root):
    return collect(root, "-m", "slow or not slow")


def test_ci_full_runs_each_part_once(root):
    assert output(root, ".ci/full", "--list").split() == list(tiers.PARTS)


@pytest.mark.slow
def test_the_tiers_run_every_test_once(root, everything):
    parts = [f"--part={part}" for part in tiers.OF_TESTS if part in tiers.PARTS]
    assert collect(root) + collect(root, "--part=gate") + collect(root, *parts) == everything


@pytest.mark.slow
def test_a_renamed_test_does_not_leave_its_part(everything):
    tables = [tiers.LEFT_TO_THE_GATE, tiers.QUICK_ON_SOCKETS, tiers.SLOW_IN_THE_GATE]
    tables += [tiers.COUNT_AS_SLOW, *(part.tests for part in tiers.PARTS.values())]
    assert unused_patterns(tables, list(map(tiers.mirrored, everything))) == []


def test_a_renamed_source_file_does_not_leave_its_part(root):
    files = output(root, "git", "ls-files", "--cached", "--others", "--exclude-standard").split()
    assert unused_patterns([part.covers for part in tiers.PARTS.values()], files) == []


def unused_patterns(tables, names):
    patterns = " ".join(tables).split()
    return [one for one in patterns if not any(tiers.matches(one, name) for name in names)]


def test_some_change_selects_each_part_that_is_not_left_to_a_release():
    selected = {name for name, part in tiers.PARTS.items() if part.covers}
    selected |= {*tiers.ANY_CHANGE, *tiers.OTHERWISE}
    assert tiers.PARTS.keys() - selected == set(tiers.BEFORE_A_RELEASE)


@pytest.mark.parametrize(
    ("path", "parts"),
    [
        ("protocols/mesi/home/home.py", {"cache", *tiers.ANY_CHANGE}),
        ("nodes/gateway/queues.py", {"queues", "http", "openapi", *tiers.ANY_CHANGE}),
        ("clients/core/core.py", {"clients", *tiers.ANY_CHANGE}),
        ("protocols/new_protocol/plugin.py", {"faults", *tiers.ANY_CHANGE}),
        ("docs/runbook.md", {"manual", "runbook"}),
        ("tests/nodes/sockets/test_backup.py", {"storage"}),
        ("tests/nodes/sockets/test_deleted.py", set()),
        ("tests/support/cache_search.py", {"cache"}),
        ("tests/compat/programs/load.py", {"compat", "versions"}),
        ("tests/micro/test_log.py", set()),
        ("LICENSE", set()),
    ],
)
def test_a_changed_file_selects_its_parts(path, parts):
    assert affected.parts_for(path) == parts


def test_uncommitted_untracked_and_moved_files_are_changes(tmp_path):
    def git(*arguments):
        output(tmp_path, "git", "-c", "user.name=test", "-c", "user.email=test", *arguments)

    git("init")
    for name in ("edited", "moved", "same"):
        (tmp_path / name).write_text(name)
    git("add", ".")
    git("commit", "--no-gpg-sign", "-m", "Begin")
    git("mv", "moved", "größer")
    git("commit", "--no-gpg-sign", "-m", "Move")
    for name in ("edited", "new file"):
        (tmp_path / name).write_text("")
    assert affected.changed_since("HEAD~", tmp_path) == ["edited", "größer", "moved", "new file"]


@pytest.mark.parametrize("arguments", [[], ["no-such-commit"], ["HEAD", "HEAD"]])
def test_the_change_tier_needs_one_commit(root, arguments):
    run = subprocess.run([root / ".ci/change", *arguments], capture_output=True, text=True)
    assert run.returncode == 64 and "Name the commit" in run.stderr


def test_ci_runs_the_readmes_command_and_the_gate(root):
    [command] = re.findall(r"^.*\.venv/bin/pytest$", (root / "README.md").read_text(), re.MULTILINE)
    script = (root / ".ci/run").read_text()
    assert f"\n{command} || exit\n" in script
    assert "\npytest --part gate" in script


def test_contributing_names_what_runs_only_before_a_release(root):
    page = (root / "CONTRIBUTING.md").read_text()
    assert [part for part in tiers.BEFORE_A_RELEASE if f"`{part}`" not in page] == []
