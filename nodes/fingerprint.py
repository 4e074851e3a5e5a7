"""Identifies a third-party plugin's code, so that `plugin_hosting/checksums.py` sees an edit."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from importlib.metadata import packages_distributions
from importlib.util import find_spec
from pathlib import Path


def fingerprint(plugin: type) -> bytes:
    """Hash the sources of a plugin's top-level package or module, and of those that it imports.
    Other distributions do not count, because their versions may differ between nodes."""
    names, owners = [plugin.__module__.partition(".")[0]], packages_distributions()
    ours, digest = set(owners.get(names[0], ())), blake2b(digest_size=8)
    for name in names:  # The list grows meanwhile.
        for source in _sources(name):
            digest.update(source)
            new = set(_imports(source)) - {*names, *sys.stdlib_module_names, "coterie", "__main__"}
            names += sorted(one for one in new if ours.issuperset(owners.get(one, ())))
    return digest.digest()


def _sources(name: str) -> list[bytes]:
    if (spec := find_spec(name)) is None:
        return []
    folders = spec.submodule_search_locations or ()
    files = sorted(file for folder in folders for file in Path(folder).rglob("*.py"))
    return [file.read_bytes() for file in files or [Path(spec.origin or "")] if file.is_file()]


def _imports(source: bytes) -> Iterator[str]:
    with suppress(SyntaxError, ValueError):  # It is compiled, or never imported.
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]
