"""TCP ports that no parallel test takes.

A port that is free now is unbound until its node starts, and again while the node is down. So test
processes also lock the byte at the port's offset in a shared file.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
from pathlib import Path

from coterie.nodes import ports

LOWEST_BASE = 10_000
OFFSETS = (0, 100, 200, 1000)
"""Of a node's client, peer, publish and HTTP ports."""

_path = Path(tempfile.gettempdir()) / f"test-ports-of-coterie-{os.getuid()}"
_lock_file = os.open(_path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
_reserved: set[int] = set()  # a process does not conflict with its own locks


def _reserve(port: int) -> bool:
    if port in _reserved:
        return False
    try:
        fcntl.lockf(_lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except (BlockingIOError, PermissionError):
        return False
    _reserved.add(port)
    return True


def find_free(count: int) -> list[int]:
    """Like `coterie.nodes.ports.find_free`, and reserved until this process ends."""
    found: list[int] = []
    for _ in range(100):
        found += filter(_reserve, ports.find_free(count - len(found)))
        if len(found) == count:
            return found
    raise AssertionError(f"fewer than {count} unreserved ports")


def free_pair(distance: int) -> int:
    """Like a port of `find_free`, and so is the port `distance` above it."""
    while True:
        (port,) = ports.find_free(1)
        pair = port, port + distance
        if max(pair) < ports.HIGHEST and ports.is_free(pair[1]) and all(map(_reserve, pair)):
            return port


def free_base(nodes: int = 3) -> int:
    """A port such that it and all that `up` derives from it are free, and reserved until
    `release_bases`. They are below those of `find_free`."""
    for base in range(LOWEST_BASE, ports.LOWEST - max(OFFSETS) - nodes, nodes):
        derived = [base + offset + node for offset in OFFSETS for node in range(nodes)]
        if all(map(ports.is_free, derived)) and all(map(_reserve, derived)):
            return base
    raise AssertionError("no free ports")


def release_bases() -> None:
    """Give up the ports of `free_base`, whose range is too small to keep them."""
    bases = {port for port in _reserved if port < ports.LOWEST}
    if bases:
        fcntl.lockf(_lock_file, fcntl.LOCK_UN, ports.LOWEST, 0)
        _reserved.difference_update(bases)
