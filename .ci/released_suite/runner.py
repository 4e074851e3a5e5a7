"""Runs the latest release's contract suite and manual, unchanged, against this checkout.

It builds a tree with the release's tests, manual and examples around a copy of today's source.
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

ROOT = Path(__file__).resolve().parents[2]
RELEASE: str = runpy.run_path(str(ROOT / "tests/support/releases.py"))["PREVIOUS"]
EXCEPTIONS_FILE = ROOT / "tests" / "compat" / "released_exceptions.toml"
EXCEPTIONS = tomllib.loads(EXCEPTIONS_FILE.read_text())
FROM_THE_RELEASE = ("tests", "docs", "examples", "docker", "README.md")

SUITE = (
    "contract/**/test_*.py",
    "examples/test_*.py",
    "nodes/sockets/test_runbook.py",
    "project/test_examples.py",
    "project/test_plugin_interface.py",
    *EXCEPTIONS.get("also_run", ()),
)
"""Patterns of files below the release's `tests/`."""


def git(*arguments: str) -> bytes:
    done = subprocess.run(["git", "-C", ROOT, *arguments], stdout=subprocess.PIPE)
    if done.returncode:
        sys.exit("This needs the whole git history; try 'git fetch --unshallow'.")
    return done.stdout


def build_tree(tree: Path) -> None:
    ours = [f":!{path}" for path in FROM_THE_RELEASE]
    listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *ours)
    for name in listed.decode().split("\0"):
        if (ROOT / name).is_file():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, tree / name)
    archive = git("archive", RELEASE, *FROM_THE_RELEASE)
    subprocess.run(["tar", "-xC", tree], input=archive, check=True)
    # The runbook's tests upgrade from an earlier release.
    (tree / ".git").write_bytes(b"gitdir: " + git("rev-parse", "--absolute-git-dir"))


def apply_corrections(tree: Path) -> None:
    for entry in EXCEPTIONS.get("corrected", ()):
        for name, old, new in entry["edits"]:
            file = tree / "tests" / name
            if (text := file.read_text()).count(old) != 1:
                sys.exit(f"{EXCEPTIONS_FILE}: {name} of {RELEASE} must have {old!r} once")
            file.write_text(text.replace(old, new))


def files_of(tree: Path, patterns: tuple[str, ...]) -> set[str]:
    paths = [path for pattern in patterns for path in (tree / "tests").glob(pattern)]
    return {str(path.relative_to(tree / "tests")) for path in paths}


def listed_in(table: str, files: set[str]) -> dict[str, str]:
    """The reason for each test of these files that a table of the exceptions lists."""
    reasons = {test: one["reason"] for one in EXCEPTIONS.get(table, ()) for test in one["tests"]}
    return {test: why for test, why in reasons.items() if test.partition("::")[0] in files}


def plan(tree: Path, selection: list[str]) -> list[str]:
    """Write `plan.json`, and return the files to run."""
    suite = files_of(tree, SUITE)
    entries = [*EXCEPTIONS.get("fails", ()), *EXCEPTIONS.get("not_run", ())]
    listed = {test.partition("::")[0] for entry in entries for test in entry["tests"]}
    selected = {name.removeprefix("tests/") for name in selection} or suite
    if unknown := (listed | selected) - suite:
        sys.exit(f"The suite of {RELEASE} has no {', '.join(sorted(unknown))}")
    files = selected - listed_in("not_run", selected).keys()
    if not files:
        sys.exit(f"{EXCEPTIONS_FILE} lists those files as not_run.")
    content = {table: listed_in(table, files) for table in ("not_run", "fails")}
    (tree / "plan.json").write_text(json.dumps(content))
    return [f"tests/{file}" for file in sorted(files)]


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Options after -- go to pytest.")
    parser.add_argument("files", nargs="*", metavar="FILE", help="run only these of its test files")
    end = [*arguments, "--"].index("--")
    given, options = parser.parse_args(arguments[:end]), arguments[end + 1 :]
    with tempfile.TemporaryDirectory() as work:
        tree = Path(work, "coterie")
        build_tree(tree)
        apply_corrections(tree)
        command = [sys.executable, "-P", "-m", "pytest", "-p", "released_suite.plugin", "-n3"]
        command += ["-rfEs", "--continue-on-collection-errors", *options, *plan(tree, given.files)]
        env = os.environ | {"PYTHONPATH": f"{work}{os.pathsep}{ROOT / '.ci'}"}
        return subprocess.run(command, cwd=tree, env=env).returncode
