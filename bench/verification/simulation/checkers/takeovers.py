"""Checks that a new home never serves while an earlier term could still answer a read.

A stale read also needs a write and a read of one key in that short time, which few runs have.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from .....protocols.mesi.cacher import Cacher
from .....protocols.mesi.home.home import Home
from .....protocols.mesi.timing import TAKEOVER_S
from ..node import SimulatedNode
from ..scheduler import Scheduler
from ..violation import Violation

SAMPLE_S = 0.02


class TakeoverChecker:
    def __init__(
        self,
        scheduler: Scheduler,
        nodes: Mapping[str, SimulatedNode],
        clients: Mapping[str, Any],
    ) -> None:
        """`clients` has a `SimulatedHost` for each name."""
        self._scheduler = scheduler
        self._nodes = nodes
        self._clients = clients

    def start(self) -> None:
        homes = {home: now for plugin, now in self._plugins() for home in plugin.homes.values()}
        for home, now in homes.items():
            if home.serving and now < home.serving_at + TAKEOVER_S:
                readers = _earlier_readers(home, homes, dict(self._cachers()))
                if reader := next(readers, ""):
                    raise Violation(f"term {home.term} of group {home.group} serves while {reader}")
        self._scheduler.at(self._scheduler.awake_s + SAMPLE_S, self.start)

    def _plugins(self) -> Iterator[tuple[Any, float]]:
        """Each with its node's time. An engine's own stands still between turns."""
        for node in self._nodes.values():
            if node.engine is not None:
                yield node.engine._plugins["mesi"], node.now()

    def _cachers(self) -> Iterator[tuple[Cacher, float]]:
        yield from ((plugin.cacher, now) for plugin, now in self._plugins())
        for host in self._clients.values():
            plugin: Any = None if host.crashed else host.driver.plugins.get("mesi")
            if plugin is not None and plugin.cacher is not None:
                yield plugin.cacher, host.now()


def _earlier_readers(
    home: Home, homes: Mapping[Home, float], cachers: Mapping[Cacher, float]
) -> Iterator[str]:
    for other, now in homes.items():
        is_earlier = other.group == home.group and other.term < home.term
        if is_earlier and other.serving and now < other.until:
            yield f"the home of term {other.term} may serve a stale read"
    for cacher, now in cachers.items():
        for lru in cacher.lines.by_cache.values():
            for name, line in lru.lines.items():
                lease = line.lease
                if lease.group == home.group and 0 < lease.term < home.term and line.is_valid(now):
                    yield f"{cacher.name} may read a stale {name}"
        if home.serving_at != home.takeover._earliest:
            continue  # After a handover, a write-back may be stored and only lack its response.
        pending = [one.line for one in cacher.dirty.pending.values()]
        for line in (*cacher.dirty.modified, *pending):
            lease = line.lease
            if lease.group == home.group and lease.term < home.term and now < lease.granted_until:
                yield f"{cacher.name} has a newer value of {line.name}"
