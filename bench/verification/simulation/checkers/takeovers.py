"""Checks that a new home never serves while an earlier term could still answer a read.

A stale read also needs a write and a read of one key in that short time, which few runs have.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from .....protocols.mesi.cacher import Cacher
from .....protocols.mesi.home.home import Home
from .....protocols.mesi.timing import TAKEOVER_S
from ..host import SimulatedHost
from ..node import SimulatedNode, engines_of
from ..scheduler import Scheduler
from ..violation import Violation

SAMPLE_S = 0.02


class TakeoverChecker:
    def __init__(
        self,
        scheduler: Scheduler,
        nodes: Mapping[str, SimulatedNode],
        clients: Mapping[str, SimulatedHost],
    ) -> None:
        self._scheduler = scheduler
        self._nodes = nodes
        self._clients = clients

    def start(self) -> None:
        plugins: list[Any] = [engine._plugins["mesi"] for engine in engines_of(self._nodes)]
        homes = [home for plugin in plugins for home in plugin.homes.values() if home.serving]
        for home in homes:
            if home.port.clock() < home.serving_at + TAKEOVER_S:
                cachers = [*(plugin.cacher for plugin in plugins), *self._near_caches()]
                if reader := next(_earlier_readers(home, homes, cachers), ""):
                    raise Violation(f"term {home.term} of group {home.group} serves while {reader}")
        self._scheduler.at(self._scheduler.awake_s + SAMPLE_S, self.start)

    def _near_caches(self) -> Iterator[Cacher]:
        for host in self._clients.values():
            plugin: Any = None if host.crashed else host.driver.plugins.get("mesi")
            if plugin is not None and plugin.cacher is not None:
                yield plugin.cacher


def _earlier_readers(home: Home, homes: list[Home], cachers: list[Cacher]) -> Iterator[str]:
    for other in homes:
        is_earlier = other.group == home.group and other.term < home.term
        if is_earlier and other.port.clock() < other.until:
            yield f"the home of term {other.term} may serve a stale read"
    for cacher in cachers:
        now = cacher._clock()
        for lru in cacher.lines.by_cache.values():
            for name, line in lru.lines.items():
                lease = line.lease
                if lease.group == home.group and 0 < lease.term < home.term and line.is_valid(now):
                    yield f"{cacher.name} may read a stale {name}"
        pending = [one.line for one in cacher.dirty.pending.values()]
        for line in (*cacher.dirty.modified, *pending):
            lease = line.lease
            if lease.group == home.group and lease.term < home.term and now < lease.granted_until:
                yield f"{cacher.name} has a newer value of {line.name}"
