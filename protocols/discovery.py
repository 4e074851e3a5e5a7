"""Loads the plugins of installed distributions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol

from .plugin import Plugin

ENTRY_POINT_GROUP = "coterie.protocols"
"""The entry point group under which a distribution offers plugin classes."""


class BrokenDistribution(ImportError):
    """An installed distribution offers a plugin that cannot be loaded."""

    def __init__(self, distribution: str, plugin: str, reason: str) -> None:
        super().__init__(
            f"the distribution {distribution!r} offers the protocol {plugin!r}, which cannot be "
            f"loaded ({reason}); repair or uninstall {distribution!r}"
        )
        self.distribution = distribution
        self.plugin = plugin


class EntryPoint(Protocol):
    """What is used of `importlib.metadata.EntryPoint`."""

    @property
    def name(self) -> str: ...
    @property
    def dist(self) -> Any: ...
    def load(self) -> Any: ...


def discover(entry_points: Iterable[EntryPoint]) -> list[Plugin]:
    """New plugins of the installed distributions, in order of name. The caller passes
    `importlib.metadata.entry_points(group=ENTRY_POINT_GROUP)`. Raises `BrokenDistribution`."""
    found: list[Plugin] = []
    for entry_point in sorted(entry_points, key=lambda entry_point: entry_point.name):
        distribution = getattr(entry_point.dist, "name", None) or "unknown"
        try:
            plugin: Plugin = entry_point.load()()
            name = plugin.name
        except Exception as error:  # third-party code may raise anything
            raise BrokenDistribution(distribution, entry_point.name, repr(error)) from error
        if name != entry_point.name:
            reason = f"its class is named {name!r}"
            raise BrokenDistribution(distribution, entry_point.name, reason)
        found.append(plugin)
    return found
