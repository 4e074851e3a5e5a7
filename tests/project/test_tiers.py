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
    shared = collect(root) + collect(root, "--part=gate")
    shared += collect(root, *(f"--part={part}" for part in tiers.PARTS))
    assert not shared - everything
    left_out = map(tiers.mirrored, everything - shared)
    assert [test for test in left_out if not tiers.matches(tiers.RUN_APART, test)] == []


@pytest.mark.parametrize("pattern", tiers.RUN_APART.split())
def test_a_script_names_what_runs_apart(root, pattern):
    scripts = " ".join(path.read_text() for path in root.glob(".ci/*") if path.is_file())
    assert pattern.rpartition("/")[2].replace("*", "-k ") in scripts


@pytest.mark.slow
def test_a_renamed_test_does_not_leave_its_part(everything):
    tables = [tiers.LEFT_TO_THE_GATE, tiers.QUICK_ON_SOCKETS, tiers.SLOW_IN_THE_GATE]
    tables += [tiers.COUNT_AS_SLOW, tiers.RUN_APART, *(part.tests for part in tiers.PARTS.values())]
    assert unused_patterns(tables, list(map(tiers.mirrored, everything))) == []


def test_the_list_of_long_tests_names_only_tests_that_exist(root):
    def exists(entry):
        file, _, name = entry.partition("::")
        path = root / "tests" / file
        return path.exists() and (not name or f"def {name}(" in path.read_text())

    assert [entry for entry in tiers.LONG if not exists(entry)] == []


def test_brief_runs_take_one_case_each_and_together_reach_all(monkeypatch):
    monkeypatch.setattr(tiers, "LONG", ["long.py", "a.py::test_long"])
    cases = {f"tests/a.py::test_table[{row}]" for row in range(5)}
    plain = "tests/a.py::test_long_name"
    tests = [*sorted(cases), plain, "tests/a.py::test_long[1]", "tests/long.py::test_any"]
    runs = [tiers.brief(tests, f"commit {number}") for number in range(40)]
    assert all(len(run) == 2 and plain in run for run in runs)
    assert set().union(*runs) == {*cases, plain}


def test_a_renamed_source_file_does_not_leave_its_part(root):
    files = output(root, "git", "ls-files", "--cached", "--others", "--exclude-standard").split()
    assert unused_patterns([part.covers for part in tiers.PARTS.values()], files) == []


def unused_patterns(tables, names):
    patterns = " ".join(tables).replace("!", "").split()
    return [one for one in patterns if not any(tiers.matches(one, name) for name in names)]


def test_some_change_selects_each_part_but_that_of_a_release():
    assert [name for name, part in tiers.PARTS.items() if not part.covers] == ["release"]


def test_each_source_file_selects_tests_with_real_processes(root):
    files = output(root, "git", "ls-files", *tiers.SOURCE.split()).split()
    real = {"adapters", "clients", "nodes"}
    assert [file for file in files if real.isdisjoint(affected.parts_for(file))] == []


@pytest.mark.parametrize(
    ("path", "parts"),
    [
        ("protocols/mesi/home/home.py", {"clients", "compat", "simulation"}),
        ("protocols/queue/backlog/new.py", {"clients", "compat", "nodes", "simulation"}),
        ("protocols/new_protocol/plugin.py", {"compat", "nodes", "simulation"}),
        ("nodes/gateway/routes/locks.py", {"compat", "nodes", "simulation"}),
        ("clients/contrib/celery/beat.py", {"adapters", "celery", "compat"}),
        ("clients/contrib/flask.py", {"adapters", "compat"}),
        ("bench/verification/chaos/run.py", {"chaos"}),
        ("docs/runbook.md", {"manual", "nodes"}),
        ("tests/nodes/sockets/test_backup.py", {"nodes"}),
        ("tests/contract/clients/sockets/test_process.py", {"clients"}),
        ("tests/nodes/sockets/test_deleted.py", set()),
        ("tests/support/cache_search.py", {"simulation"}),
        ("tests/compat/programs/load.py", {"compat"}),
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
    assert f"\n    {command}\n}}\ncheck quick " in script
    assert "\ncheck gate pytest --part gate" in script


def test_contributing_names_each_part(root):
    page = (root / "CONTRIBUTING.md").read_text()
    assert [part for part in tiers.PARTS if f"| `{part}` |" not in page] == []


CHECKS = """
set -eu
. "$1/.ci/common"
check first sh -c 'echo FAILED tests/test_a.py::test_a; exit $0' $2
in_background check second sh -c 'echo the cause; exit $0' $3
check third echo 3 passed
summary
"""


@pytest.mark.parametrize("codes", [("0", "0"), ("1", "0"), ("0", "1"), ("1", "1")])
def test_checks_go_on_after_a_failure_and_list_it_at_the_end(root, tmp_path, codes):
    command = ["bash", "-c", CHECKS, "bash", root, *codes]
    env = {**os.environ, "CHECK_RESULTS": ""}
    run = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    first_failed, second_failed = (code == "1" for code in codes)
    assert run.returncode == (first_failed or second_failed), run.stderr
    end = run.stdout.partition("== third")[2]
    assert ("test_a.py::test_a" in end, "the cause" in end) == (first_failed, second_failed)
    assert re.search(r"^third +ok +\d+ s +3 passed$", end, re.MULTILINE)
