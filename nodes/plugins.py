"""Loads the built-in plugins and those registered as `coterie.protocols` entry points.

A plugin that fails to load stops the node, because every member needs every plugin.
"""

from __future__ import annotations

from importlib.metadata import entry_points

from ..protocols.mesi.eviction import Eviction
from ..protocols.plugin import Plugin
from ..protocols.queue.plugin import MEMORY_BYTES
from ..protocols.registry import builtin, discover


def installed(
    deadlock_detection: str = "both",
    *,
    queue_memory_bytes: int = MEMORY_BYTES,
    cache_memory_bytes: int = 0,
    cache_lines: int = 100,
    cache_eviction: Eviction = "lru",
    external: bool = False,
) -> list[Plugin]:
    """New instances of all plugins except Raft: built-in ones first, then the others by name."""
    ours = builtin(
        deadlock_detection,
        queue_memory_bytes=queue_memory_bytes,
        cache_memory_bytes=cache_memory_bytes,
        cache_lines=cache_lines,
        cache_eviction=cache_eviction,
        external=external,
    )
    return [*ours, *discover(entry_points(group="coterie.protocols"))]
