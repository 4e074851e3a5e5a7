"""Runs nodes from the source of another release."""

from __future__ import annotations

import re
from pathlib import Path

from ....protocols.versions import OLDEST

NODE_MODULE = "coterie.bench.verification.chaos.node"
"""The node with an undo log. That log's format is the same in each release."""


def cluster_version(source: Path) -> int:
    """The cluster version that a release supports.

    Raises ValueError if `source` is not a release whose nodes can run beside ours.
    """
    if not (source / "protocols" / "records.py").is_file():
        raise ValueError(f"{source} is not a checkout of coterie; extract one with 'git archive'")
    texts = (path.read_text(encoding="utf-8") for path in source.glob("protocols/*.py"))
    found = re.search(r"^CLUSTER_VERSION = (\d+)$", "\n".join(texts), re.MULTILINE)
    if not found or int(found[1]) < OLDEST:
        raise ValueError(
            f"{source} is too old for a rolling upgrade; "
            f"use a release that supports cluster version {OLDEST} or later"
        )
    return int(found[1])


def program(source: Path, directory: Path) -> tuple[str, ...]:
    """The interpreter arguments that run the release's node, through a link in `directory`."""
    directory.mkdir()
    (directory / "coterie").symlink_to(source)
    path = f"import sys; sys.path.insert(0, {str(directory)!r})"
    return "-c", f"{path}; from {NODE_MODULE} import main; main()"
