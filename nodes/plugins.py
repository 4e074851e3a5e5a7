"""Loads the built-in plugins and those registered as `coterie.protocols` entry points.

A plugin that fails to load stops the node, because every member needs every plugin.
"""

from __future__ import annotations

from contextlib import suppress
from importlib.metadata import entry_points
from typing import Any

from ..clients.queues import calendar
from ..protocols.allowances import Allowances
from ..protocols.discovery import discover
from ..protocols.mesi.messages import EXTERNAL
from ..protocols.plugin import Plugin
from ..protocols.plugin_hosting.declared import guard_declarations
from ..protocols.queue.plugin import QueuePlugin
from ..protocols.records import Configuration
from ..protocols.registry import builtin
from .config.configuration import NodeConfiguration
from .fingerprint import fingerprint

CHARTED = ("lock", "queue", "mesi")
"""The columns of the throughput history, which the dashboards of other releases read too."""


def uses_external_store(configuration: Configuration) -> bool:
    return ("mesi", EXTERNAL) in configuration.plugins


def installed(
    node: NodeConfiguration | None = None,
    *,
    external: bool = False,
    allowances: Allowances | None = None,
) -> list[Plugin]:
    """New instances of all plugins except Raft: built-in ones first, then the others by name."""
    if node is None:
        ours = builtin(external=external, allowances=allowances)
    else:
        ours = builtin(
            node.deadlock_detection,
            queue_memory_bytes=node.queue_memory_bytes,
            cache_memory_bytes=node.cache_memory_bytes,
            cache_lines=node.cache_lines,
            cache_eviction=node.cache_eviction,
            external=external,
            allowances=allowances,
        )
    for queue in (plugin for plugin in ours if isinstance(plugin, QueuePlugin)):
        queue.calendar = calendar
    theirs: list[Any] = discover(entry_points(group="coterie.protocols"))
    for plugin in theirs:
        guard_declarations(getattr(plugin, "name", ""), getattr(plugin, "messages", ()))
        if getattr(plugin, "checks_history", True):
            with suppress(OSError, AttributeError, ValueError):  # It has no files, or is frozen.
                plugin.__fingerprint__ = fingerprint(type(plugin))
    return [*ours, *theirs]
