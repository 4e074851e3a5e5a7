"""Runs nodes from the source of an older release."""

from __future__ import annotations

import re
from pathlib import Path

NODE_MODULES = ("bench.verification.chaos.node", "bench.chaos.node")
"""Where the releases keep their node with an undo log. Its format is the same in all."""


def cluster_version(source: Path) -> int:
    """The cluster version that a release supports. Raises ValueError if `source` is not one."""
    _node_module(source)
    texts = (path.read_text(encoding="utf-8") for path in source.glob("protocols/*.py"))
    found = re.search(r"^CLUSTER_VERSION = (\d+)$", "\n".join(texts), re.MULTILINE)
    return int(found[1]) if found else 1


def program(source: Path, directory: Path) -> tuple[str, ...]:
    """The interpreter arguments that run the release's node, through a link in `directory`."""
    directory.mkdir()
    (directory / "coterie").symlink_to(source)
    module = f"coterie.{_node_module(source)}"
    code = ["import sys", f"sys.path.insert(0, {str(directory)!r})"]
    if cluster_version(source) == 1:  # That release has no such flag.
        code += ["at = sys.argv.index('--bootstrap')", "del sys.argv[at : at + 2]"]
    return "-c", "; ".join([*code, f"from {module} import main", "main()"])


def _node_module(source: Path) -> str:
    for module in NODE_MODULES:
        if source.joinpath(*module.split(".")).with_suffix(".py").is_file():
            return module
    raise ValueError(f"{source} is not a checkout of coterie; extract one with 'git archive'")
