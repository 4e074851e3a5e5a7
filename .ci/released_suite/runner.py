"""Runs the releases' tests of public behaviour, unchanged, against this checkout's package.

Each release gets a tree with its own tests, manual and examples around a copy of today's source.
A release runs only the tests that differ from today's, and from those of a newer release.
With `CHANGED_PARTS`, which `.ci/change` sets, it leaves out the slow tests of the other parts.
"""

import argparse
import json
import os
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from .fingerprints import fingerprints

ROOT = Path(__file__).resolve().parents[2]
EXCEPTIONS = ROOT / "tests" / "compat" / "released_exceptions.toml"
FIRST_RELEASE = "cb93b509"
FROM_THE_RELEASE = ("tests", "docs", "examples", "docker", "README.md")

AREAS = {
    "contract": ("contract/**/test_*.py",),
    "client": (
        "clients/sockets/test_*.py",
        "clients/test_api.py",
        "clients/test_arguments.py",
        "clients/test_codecs.py",
        "clients/test_default_endpoints.py",
        "nodes/sockets/test_local_cluster.py",
    ),
    "http": ("nodes/sockets/test_http_*.py", "nodes/sockets/test_event_source.py"),
    "commands": (
        "*/sockets/test_*commands.py",
        "clients/sockets/test_lock_job.py",
        "clients/test_lines.py",
        "nodes/test_*command*.py",
        "nodes/test_config*.py",
        "nodes/sockets/test_backup.py",
        "nodes/sockets/test_typed_input.py",
        "nodes/sockets/test_users.py",
        "nodes/sockets/test_views.py",
    ),
    "adapters": ("clients/contrib/**/test_*.py",),
    "manual": (
        "examples/test_*.py",
        "nodes/sockets/test_runbook.py",
        "project/test_examples.py",
        "project/test_plugin_interface.py",
    ),
}
"""Patterns of files below a release's `tests/`."""


def releases() -> list[str]:
    """The newest comes first."""
    known = list(runpy.run_path(str(ROOT / "tests/support/releases.py"))["RELEASES"])
    return known[known.index(FIRST_RELEASE) :][::-1]


def git(*arguments: str) -> bytes:
    done = subprocess.run(["git", "-C", ROOT, *arguments], stdout=subprocess.PIPE)
    if done.returncode:
        sys.exit("This needs the whole git history; try 'git fetch --unshallow'.")
    return done.stdout


def extract(tree: Path, commit: str, *paths: str) -> None:
    subprocess.run(["tar", "-xC", tree], input=git("archive", commit, *paths), check=True)


def build_tree(tree: Path, release: str, package: str | None) -> None:
    tree.mkdir(parents=True)
    ours = [f":!{path}" for path in FROM_THE_RELEASE]
    if package:
        extract(tree, package, *ours)
    else:
        listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *ours)
        for name in listed.decode().split("\0"):
            if (ROOT / name).is_file():
                (tree / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, tree / name)
    extract(tree, release, *FROM_THE_RELEASE)
    if not package:
        correct(tree, release)
    # The runbook's tests upgrade from an earlier release.
    (tree / ".git").write_bytes(b"gitdir: " + git("rev-parse", "--absolute-git-dir"))


def correct(tree: Path, release: str) -> None:
    """Apply the edits that `EXCEPTIONS` lists."""
    for entry in tomllib.loads(EXCEPTIONS.read_text())["corrected"]:
        for name, old, new in entry["edits"] if release in entry["releases"] else ():
            file = tree / "tests" / name
            if (text := file.read_text()).count(old) != 1:
                sys.exit(f"{EXCEPTIONS}: {name} of {release} must have {old!r} once")
            file.write_text(text.replace(old, new))


def files_of(tree: Path, selection: list[str]) -> set[str]:
    patterns = [one for word in selection for one in AREAS.get(word, [word.removeprefix("tests/")])]
    paths = [path for pattern in patterns for path in tree.glob(f"tests/{pattern}")]
    return {str(path.relative_to(tree / "tests")) for path in paths if path.suffix == ".py"}


def todays_tests() -> set[str]:
    """Their fingerprints. The other checks run these."""
    files = files_of(ROOT, list(AREAS))
    return {one for file in files for one in fingerprints(ROOT / "tests", file).values()}


def listed_in(table: str, tree: Path, release: str) -> dict[str, str]:
    """The reason for each file or test that a table of `EXCEPTIONS` lists for a release."""
    reasons = {}
    for entry in tomllib.loads(EXCEPTIONS.read_text())[table]:
        if unknown := entry.keys() - {"reason", "all", *releases()}:
            sys.exit(f"{EXCEPTIONS}: no such release: {', '.join(unknown)}")
        reasons |= dict.fromkeys(entry.get(release, []) + entry.get("all", []), entry["reason"])
    if unknown := {test.partition("::")[0] for test in reasons} - files_of(tree, list(AREAS)):
        sys.exit(f"{EXCEPTIONS}: no area of {release} has {', '.join(unknown)}")
    return reasons


def plan(tree: Path, release: str, selection: list[str], seen: set[str]) -> list[str]:
    """Write `plan.json` and return the files to run. `seen` gathers the tests' fingerprints."""
    exceptions, not_run = (listed_in(table, tree, release) for table in ("fails", "not_run"))
    selected = sorted(files_of(tree, selection) - not_run.keys())
    files, left_out = [], []
    for file in selected:
        found = fingerprints(tree / "tests", file)
        tests = {f"{file}::{name}": fingerprint for name, fingerprint in found.items()}
        if stale := {test for test in not_run if test.startswith(f"{file}::")} - tests.keys():
            sys.exit(f"{EXCEPTIONS}: {release} has no {', '.join(stale)}")
        due = {test: one for test, one in tests.items() if one not in seen and test not in not_run}
        left_out += tests.keys() - due.keys()
        seen.update(due.values())
        if due or not tests:
            files.append(f"tests/{file}")
    expected = {test: why for test, why in exceptions.items() if test.split("::")[0] in selected}
    parts = os.environ.get("CHANGED_PARTS", "").split()
    content = {"left_out": left_out, "exceptions": expected, "parts": parts}
    (tree / "plan.json").write_text(json.dumps(content))
    return files


def run(tree: Path, release: str, files: list[str], options: list[str]) -> int:
    print(f"\n== {release}: {len(files)} files", flush=True)
    report = f"--junitxml={ROOT}/reports/released-{release}.xml"
    command = [sys.executable, "-P", "-m", "pytest", "-p", "released_suite.plugin", "-n3", "-rfEs"]
    command += ["--continue-on-collection-errors", report, *options, *files]
    env = os.environ | {"PYTHONPATH": f"{tree.parent}{os.pathsep}{ROOT / '.ci'}"}
    return subprocess.run(command, cwd=tree, env=env).returncode


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Options after -- go to pytest.")
    parser.add_argument(
        "selection", nargs="*", default=list(AREAS), metavar="AREA|FILE", help=", ".join(AREAS)
    )
    parser.add_argument("--package", metavar="COMMIT", help="test this commit's package instead")
    parser.add_argument("--release", choices=releases(), help="run only this release's share")
    end = [*arguments, "--"].index("--")
    given, options = parser.parse_args(arguments[:end]), arguments[end + 1 :]
    with tempfile.TemporaryDirectory() as work:
        trees = {release: Path(work, release, "coterie") for release in releases()}
        for release, tree in trees.items():
            build_tree(tree, release, given.package)
        for word in given.selection:
            if word not in AREAS and not any(files_of(tree, [word]) for tree in trees.values()):
                parser.error(f"{word} is no released test file, nor one of {', '.join(AREAS)}")
        seen = set() if given.package else todays_tests()
        statuses = set()
        for release, tree in trees.items():
            files = plan(tree, release, given.selection, seen)
            if files and given.release in (None, release):
                statuses.add(run(tree, release, files, options))
    if not statuses:
        print("No test is left to run. Each is the same as today's, or is listed as not_run.")
    return 1 if statuses - {pytest.ExitCode.NO_TESTS_COLLECTED, pytest.ExitCode.OK} else 0
