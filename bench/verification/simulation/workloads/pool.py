"""Creates the clients of a run, assigns their workloads and shuts them down."""

from __future__ import annotations

import random
from typing import Any

from .....nodes.engine.engine import Engine
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..cluster import Cluster
from ..host import SimulatedHost
from .base import Workload
from .blocks import BlockWorkload
from .cache import CacheWorkload
from .cache_settings import CacheSettingsWorkload
from .counter import CounterWorkload
from .idle_reader import IdleReaderWorkload
from .locks import LockWorkload
from .partitions import PartitionWorkload, RawCounterClient
from .queues import QueueWorkload
from .topics import TopicWorkload
from .transactions import TransactionWorkload

WORKLOADS: tuple[type[Workload], ...] = (
    LockWorkload,
    CounterWorkload,
    TransactionWorkload,
    BlockWorkload,
    PartitionWorkload,
    QueueWorkload,
    CacheWorkload,
    CacheSettingsWorkload,
    TopicWorkload,
)
"""The order affects the random draws, so changing it changes what every seed does."""

RECONNECT_S = 0.2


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
        self._all: dict[str, SimulatedClient] = {}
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
            self._add((IdleReaderWorkload,))
        for raw in self._raw.values():
            raw.work()
        self._reconnect()

    def _reconnect(self) -> None:
        """Tell the clients of each node that has started. A cut link ends no connection."""
        for name, node in self.cluster.nodes.items():
            if node.up and self._lives.get(name) != node.life:
                self._lives[name] = node.life
                for client in self._living():
                    client.after(0, client.on_connected, name)
        self.scheduler.at(self.scheduler.awake_s + RECONNECT_S, self._reconnect)

    def _add(self, kinds: tuple[type[Workload], ...] = ()) -> None:
        name, scenario = f"client{len(self._all) + 1}", self.cluster.scenario
        source = random.Random(self.random.getrandbits(62))
        client = self._all[name] = SimulatedClient(
            name,
            source,
            scenario,
            self.scheduler,
            self.cluster.network,
            endpoints=list(self.cluster.nodes),
            plugins=list(dict.fromkeys(kind.plugin for kind in (*WORKLOADS, *self.workloads))),
            on_session_lost=self._on_session_lost,
        )
        client.lag_s = source.choice((0.0, 0.0005, 0.003))
        client.on_completed = self.checkers.strict.on_completed
        client.core.locate(client.now())
        drawn = [
            kind for kind in kinds or self.workloads for _ in range(kind.draw(scenario, source))
        ]
        for kind in drawn or [LockWorkload]:
            client.running += 1
            workload = kind(client, random.Random(source.getrandbits(62)), self.checkers)
            client.later(workload.begin)
        client.turn()

    def _on_session_lost(self, client: str, session: int, left_s: float) -> None:
        self.checkers.reached.add("session_lost")
        self.checkers.strict.forbid(f"{client} loses its session and locks")
        self.checkers.locks.lost(client, session, left_s)

    @property
    def completed(self) -> int:
        return sum(client.completed for client in self._all.values())

    @property
    def raw_completed(self) -> int:
        return sum(raw.completed for raw in self._raw.values())

    def names(self) -> list[str]:
        return [client.name for client in self._living()]

    def _living(self) -> list[SimulatedClient]:
        return [client for client in self._all.values() if not client.crashed]

    def receive(self, sender: str, to: str, frame: Any) -> None:
        client = self._all.get(to)
        if client is not None:
            client.receive(sender, frame)
        elif to in self.hosts:
            self.hosts[to].on_frame(sender, frame)
        elif to in self._raw:
            self._raw[to].receive(frame)

    def sessions(self) -> dict[int, None]:
        """The ids of the open sessions."""
        living = self._living()
        return {c.core.session.number: None for c in living if c.core.session is not None}

    def crash(self, source: random.Random) -> str:
        """Crash a random client and return its name."""
        client = source.choice(self._living())
        client.crashed = True
        if client.random.random() < 0.5:  # otherwise its host has lost power
            client.network.closed.add(client.name)
        self._add()
        return client.name

    def replace(self, source: random.Random) -> str:
        """Let a random client finish its work and close, and return its name."""
        client = source.choice([each for each in self._living() if not each.finishing])
        client.finishing = True
        self._close_when_idle(client)
        self._add()
        return client.name

    def _close_when_idle(self, client: SimulatedClient) -> None:
        if client.running:
            client.later(self._close_when_idle, client)
        else:
            client.close()

    def pause(self, source: random.Random) -> str:
        """Pause a random client and return its name."""
        client = source.choice(self._living())
        client.pause(self.scheduler.now + source.random() * 3.0)
        return client.name

    def sleep(self, until: float) -> None:
        """Pause all clients."""
        for client in self._living():
            client.pause(max(until, client.paused_until_s))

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
            client.finishing = True
            client.pause(0.0)
        for raw in self._raw.values():
            raw.finishing = True

    def raw_unfinished(self) -> str:
        waiting = [raw.name for raw in self._raw.values() if raw.busy]
        return f"{waiting} wait for responses" if waiting else ""

    def unfinished(self, engine: Engine) -> str:
        """Advance the shutdown and describe what is pending, or "". `engine` must be up to date."""
        living = self._living()
        busy = [client.name for client in living if client.running]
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
                client.close()
        if not all(client.core.closed for client in living):
            return "clients close"
        left: list[str] = [text for of in self.checkers if (text := of.leftovers(engine))]
        return left[0] if left else ""
