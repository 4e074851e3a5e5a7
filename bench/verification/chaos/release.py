"""Runs nodes and clients from the source of another release."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from ....nodes.local.launcher import environment
from ....protocols.versions import OLDEST

LATEST = "ba45b306"
"""The commit of the latest release."""

REPOSITORY = Path(__file__).parents[3] / ".git"

NODE_MODULE = "coterie.bench.verification.chaos.node"
"""The node with an undo log. That log's format is the same in each release."""


def latest_version() -> int | None:
    """The latest release's cluster version. None without its commit, as in a wheel."""
    try:
        return _version_in(_git("show", f"{LATEST}:protocols/records.py").decode())
    except (OSError, subprocess.CalledProcessError):
        return None


def cluster_version(source: Path) -> int:
    """The cluster version that a release supports.

    Raises ValueError if `source` is not a release whose nodes can run beside ours.
    """
    records = source / "protocols" / "records.py"
    if not records.is_file():
        raise ValueError(f"{source} is not a checkout of coterie; extract one with 'git archive'")
    version = _version_in(records.read_text(encoding="utf-8"))
    if version < OLDEST:
        raise ValueError(
            f"{source} is too old for a rolling upgrade; "
            f"use a release that supports cluster version {OLDEST} or later"
        )
    return version


def install(release: str, directory: Path) -> None:
    """Make `directory` an import path of a release, which is `LATEST` or a source directory."""
    directory.mkdir()
    if release == LATEST:
        archive = _git("archive", "--prefix=coterie/", LATEST, ":!tests", ":!docs")
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    else:
        (directory / "coterie").symlink_to(release)


def node_program(directory: Path) -> tuple[str, ...]:
    """The interpreter arguments that run the node of the release in `directory`."""
    path = f"import sys; sys.path.insert(0, {str(directory)!r})"
    return "-c", f"{path}; from {NODE_MODULE} import main; main()"


def client_environment(directory: Path | None) -> dict[str, str]:
    """In it, a process and its children import the release in `directory`, or else this code."""
    return environment(None) | ({"PYTHONPATH": str(directory)} if directory else {})


def _version_in(records: str) -> int:
    found = re.search(r"^CLUSTER_VERSION = (\d+)$", records, re.MULTILINE)
    return int(found[1]) if found else 0


def _git(*arguments: str) -> bytes:
    command = ["git", "--git-dir", str(REPOSITORY), *arguments]
    return subprocess.run(command, cwd=REPOSITORY.parent, capture_output=True, check=True).stdout
