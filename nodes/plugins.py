"""The protocols of this installation: ours, and those other distributions add.

The law: a plugin is found by its entry point in the group `coterie.protocols` and by nothing else;
one that cannot be loaded stops the node with its name, as a cluster needs every plugin everywhere.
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
    cache_lines: int = 100,
    cache_eviction: Eviction = "lru",
    external: bool = False,
) -> list[Plugin]:
    """Fresh instances of all plugins but raft, ours first, the others in order of name."""
    ours = builtin(
        deadlock_detection,
        queue_memory_bytes=queue_memory_bytes,
        cache_lines=cache_lines,
        cache_eviction=cache_eviction,
        external=external,
    )
    return [*ours, *discover(entry_points(group="coterie.protocols"))]
