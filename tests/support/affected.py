"""Prints the parts of the suite that the changes since a commit can affect, for `.ci/change`.

Run it as `python -m support.affected COMMIT`. It needs no installed package.
"""

import re
import subprocess
import sys
from functools import cache
from pathlib import Path

from support import tiers

TESTS = Path(__file__).resolve().parents[1]

_HELPER = re.compile(r"\bsupport\.(\w+)|from support import (\([^)]*\)|.*)")


def imported_helpers(source):
    """The files of `support/` that a source imports, also in a program that is a string."""
    names = re.findall(r"\w+", " ".join(map("".join, _HELPER.findall(source))))
    return {path for name in names if (path := TESTS / "support" / f"{name}.py").exists()}


@cache
def _text(path):
    return path.read_text(encoding="utf-8")


def _users(path):
    """The test files that use a file of `tests/`, directly or through helpers."""
    if path.name == "conftest.py":
        return set(path.parent.rglob("test_*.py"))
    if path.parent != TESTS / "support":
        # A test, or the programs and data of the tests in the nearest folder that has any.
        folder = next(one for one in path.parents if any(one.glob("test_*.py")) or one == TESTS)
        return {path} if path.match("test_*.py") else set(folder.glob("test_*.py"))
    imports = {file: imported_helpers(_text(file)) for file in TESTS.rglob("*.py")}
    found = {path}
    while more := {file for file, helpers in imports.items() if helpers & found} - found:
        found |= more
    return {file for file in found if file.match("test_*.py")}


def parts_for(changed):
    """The parts that cover a path of the repository, or that have the tests which use it."""
    parts = {part for part in tiers.PARTS if tiers.covers(part, changed)}
    if changed.startswith("tests/"):
        for path in filter(Path.exists, _users(TESTS.parent / changed)):
            parts |= tiers.parts_in(path.relative_to(TESTS).as_posix(), _text(path))
    return parts - {"quick", "gate", "release"}


def changed_since(commit, root=TESTS.parent):
    """Also what is uncommitted or untracked, and both names of a moved file."""
    diff = ("diff", "--name-only", "--no-renames", "-z", f"{commit}^{{commit}}", "--")
    untracked = ("ls-files", "--others", "--exclude-standard", "-z")
    listed = (subprocess.check_output(["git", "-C", root, *one]) for one in (diff, untracked))
    return sorted(set(b"".join(listed).decode().split("\0")) - {""})


if __name__ == "__main__":
    reasons = {part: path for path in changed_since(sys.argv[1]) for part in parts_for(path)}
    for part in filter(reasons.__contains__, tiers.PARTS):
        print(part, reasons[part])
