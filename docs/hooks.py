"""Lets mkdocstrings find the package.

It looks for a directory named `coterie`, but the package is the repository root, which may have
any name. So the build reads a temporary copy.
"""

import shutil
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_directory = tempfile.TemporaryDirectory()


def on_startup(**_: object) -> None:
    package = Path(_directory.name, "coterie")
    for name in ("bench", "bus", "clients", "nodes", "protocols"):
        shutil.copytree(ROOT / name, package / name)
    shutil.copy(ROOT / "__init__.py", package)
    sys.path.insert(0, _directory.name)


def on_shutdown() -> None:
    _directory.cleanup()
