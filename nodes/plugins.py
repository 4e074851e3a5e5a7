"""Loads the built-in plugins and those registered as `coterie.protocols` entry points.

A plugin that fails to load stops the node, because every member needs every plugin.
"""

from __future__ import annotations

from importlib.metadata import entry_points

from ..protocols.plugin import Plugin
from ..protocols.registry import builtin, discover
from .config.configuration import NodeConfiguration


def installed(node: NodeConfiguration | None = None, *, external: bool = False) -> list[Plugin]:
    """New instances of all plugins except Raft: built-in ones first, then the others by name."""
    if node is None:
        ours = builtin(external=external)
    else:
        ours = builtin(
            node.deadlock_detection,
            queue_memory_bytes=node.queue_memory_bytes,
            cache_memory_bytes=node.cache_memory_bytes,
            cache_lines=node.cache_lines,
            cache_eviction=node.cache_eviction,
            external=external,
        )
    return [*ours, *discover(entry_points(group="coterie.protocols"))]
