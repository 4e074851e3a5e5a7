"""Creates the clients of a run, assigns their workloads and shuts them down."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from .....clients.core.core import Core
from .....nodes.engine.engine import Engine
from ..checkers.suite import Checkers
from ..cluster import Cluster
from ..host import SimulatedHost
from . import (
    cache,
    cache_keys,
    cache_settings,
    cache_watches,
    counter,
    counts,
    deletions,
    events,
    idle_reader,
    lasting_locks,
    lock_requests,
    locks,
    memoize,
    queues,
    topics,
    transactions,
)
from .process import Process
from .raw_counter import RawCounterClient

Workload = Callable[[Process], None]

WORKLOADS: tuple[Workload, ...] = (
    locks.start,
    counter.start,
    transactions.start,
    queues.start,
    cache.start,
    cache_keys.start,
    cache_settings.start,
    memoize.start,
    topics.start,
    deletions.start,
    events.start,
    lock_requests.start,
    counts.start,
    lasting_locks.start,
    cache_watches.start,
)
"""The order affects the random draws, so changing it changes what every seed does."""

RECONNECT_S = 0.2

HICCUPS = (0.0, 0.0, 0.005)
"""Most processes never freeze unasked, because a freeze excuses the loss of a lease."""


class ClientPool:
    """All clients of a run. A crashed client is replaced by a new one."""

    def __init__(
        self, cluster: Cluster, checkers: Checkers, source: random.Random, raw_source: random.Random
    ) -> None:
        self.cluster = cluster
        self.scheduler = cluster.scheduler
        self.checkers = checkers
        self.random = source
        self.workloads = WORKLOADS
        self._all: dict[str, Process] = {}
        self.hosts: dict[str, SimulatedHost] = {}
        self._raw: dict[str, RawCounterClient] = {}
        self._closing = False
        self._lives: dict[str, int] = {}
        for number in range(raw_source.randint(1, 2) if checkers.partitions else 0):
            name, seeded = f"raw{number + 1}", random.Random(raw_source.getrandbits(62))
            self._raw[name] = RawCounterClient(cluster, name, seeded, checkers.partitions)

    def start(self) -> None:
        for _ in range(self.random.randint(2, 4)):
            self._add()
        if self.cluster.scenario.caches.enabled:
            self._add((idle_reader.start,))
        for raw in self._raw.values():
            raw.work()
        self._reconnect()

    def _reconnect(self) -> None:
        """Tell the clients of each node that has started. A cut link ends no connection."""
        for name, node in self.cluster.nodes.items():
            if node.up and self._lives.get(name) != node.life:
                self._lives[name] = node.life
                for client in self._living():
                    client.host.tell_core(Core.on_connected, name)
        self.scheduler.at(self.scheduler.awake_s + RECONNECT_S, self._reconnect)

    def _add(self, workloads: tuple[Workload, ...] = ()) -> None:
        name, source = f"client{len(self._all) + 1}", random.Random(self.random.getrandbits(62))
        process = self._all[name] = Process(self.cluster, self.checkers, name, source)
        self.hosts[name] = process.host
        options = self.cluster.scenario.options
        if not options.is_calm and (not options.faults or "pause_client" in options.faults):
            process.host.hiccups = source.choice(HICCUPS)

        async def main() -> None:
            process.host.driver.attach()
            process.host.driver.locate()
            for start in workloads or self.workloads:
                start(process)

        process.spawn(main())

    @property
    def completed(self) -> int:
        return sum(client.completed for client in self._all.values())

    @property
    def raw_completed(self) -> int:
        return sum(raw.completed for raw in self._raw.values())

    def names(self) -> list[str]:
        return [client.name for client in self._living()]

    def _living(self) -> list[Process]:
        return [client for client in self._all.values() if not client.crashed]

    def receive(self, sender: str, to: str, frame: Any) -> None:
        if to in self.hosts:
            self.hosts[to].on_frame(sender, frame)
        elif to in self._raw:
            self._raw[to].receive(frame)

    def sessions(self) -> dict[int, None]:
        """The ids of the open sessions."""
        return dict.fromkeys(filter(None, (each.client.session_id for each in self._living())))

    def crash(self, source: random.Random) -> str:
        """Crash a random client and return its name."""
        client = source.choice(self._living())
        client.host.crash()
        if client.random.random() < 0.5:  # otherwise its host has lost power
            self.cluster.network.closed.add(client.name)
        self._add()
        return client.name

    def replace(self, source: random.Random) -> str:
        """Let a random client finish its work and close, and return its name."""
        client = source.choice([each for each in self._living() if not each.finishing])
        client.finish()
        self._close_when_idle(client)
        self._add()
        return client.name

    def _close_when_idle(self, client: Process) -> None:
        if client.host.tasks:
            self.scheduler.at(self.scheduler.now + RECONNECT_S, self._close_when_idle, client)
        else:
            client.spawn(client.attempt(client.client.close()))

    def pause(self, source: random.Random) -> str:
        """Pause a random client and return its name."""
        client = source.choice(self._living())
        client.host.freeze_soon(source.random() * 3.0)
        return client.name

    def sleep(self, until: float) -> None:
        """Pause all clients."""
        for client in self._living():
            client.host.loop.freeze(max(until, client.host.loop.frozen_until_s))

    def longest_timeout_s(self) -> float:
        return max(client.timeout_s for client in self._living())

    def timed_out_since(self, since_s: float) -> str:
        """Name a client that has had a call time out since then, or return ""."""
        return next((client.name for client in self._living() if client.timed_out_s >= since_s), "")

    def note_outage(self, began_s: float) -> None:
        """An outage ends now. It was a long one if a call that began in it timed out."""
        if any(client.timed_out_s >= began_s + client.timeout_s for client in self._living()):
            self.checkers.reached.add("long_outage")

    # Shutdown

    def finish(self) -> None:
        """Let the workloads complete what they started and start nothing new."""
        for client in self._living():
            client.finish()
            client.host.heal()
        for raw in self._raw.values():
            raw.finishing = True

    def discard(self) -> None:
        """Free the hosts' event loops, however the run has ended."""
        while self.hosts:
            self.hosts.popitem()[1].discard()

    def raw_unfinished(self) -> str:
        waiting = [raw.name for raw in self._raw.values() if raw.busy]
        return f"{waiting} wait for responses" if waiting else ""

    def unfinished(self, engine: Engine) -> str:
        """Advance the shutdown and describe what is pending, or "". `engine` must be up to date."""
        living = self._living()
        busy = [client.name for client in living if client.host.tasks]
        if busy:
            return f"workloads still run: {', '.join(busy)}"
        sessions = self.sessions()
        if not self._closing:
            waiting: str = next(
                (text for of in self.checkers if (text := of.unfinished(engine, sessions))), ""
            )
            if waiting:
                return waiting
            self._closing = True
            for client in living:
                self._close_when_idle(client)
        if not all(client.core.closed for client in living):
            return "clients close"
        left: list[str] = [text for of in self.checkers if (text := of.leftovers(engine))]
        return left[0] if left else ""
