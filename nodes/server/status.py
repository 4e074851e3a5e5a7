"""Writes a node's status report, and logs the changes of its health."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Iterator
from functools import partial
from importlib.metadata import version
from typing import Any, NamedTuple, cast

import msgspec

from ...bus.zeromq import descriptors
from ...protocols.placement.machine import PlacementTable
from ...protocols.plugin import CONTROL
from ..build import build_id
from ..memory.upkeep import MemoryUpkeep
from ..monitoring import logs
from ..monitoring.counters import Counters
from ..monitoring.health import HealthMonitor
from ..monitoring.history import History
from ..monitoring.reasons import Reason, version_mismatch
from ..plugins import CHARTED
from ..stores.dispatcher import StoreDispatcher
from ..system import monotonic_s, processor_s, resident_bytes
from .catch_up import CatchUp, backlog_of
from .disk_work import DiskWork
from .key_watcher import KeyWatcher
from .loading import LoadedNode
from .network import Network
from .overrides import overrides
from .peers import PeerLinks
from .risks import risks


class Launch(NamedTuple):
    """Which code began to run, and when."""

    version: str
    build: str
    began_s: float

    @classmethod
    def now(cls) -> Launch:
        """Call it first: the package may be upgraded on disk while the node loads its data."""
        return cls(version("coterie"), build_id(), monotonic_s())


class StatusReporter:
    """Reads all parts of a node, and changes none."""

    def __init__(
        self,
        node: LoadedNode,
        loop: asyncio.AbstractEventLoop,
        *,
        launch: Launch,
        counters: Counters,
        network: Network,
        peers: PeerLinks,
        keys: KeyWatcher,
        disk: DiskWork,
        store: StoreDispatcher,
        memory: MemoryUpkeep,
    ) -> None:
        self._node = node
        self._launch = launch
        self._counters = counters
        self._network = network
        self._peers = peers
        self._keys = keys
        self._disk = disk
        self._store = store
        self._memory = memory
        self._history = History(loop, counters, CHARTED)
        self._health = HealthMonitor(node.engine, lambda: disk.writer.waited_s)
        backlog = partial(backlog_of, node.raft, node.engine.bodies.store)
        self._catch_up = CatchUp(node.progress, backlog, disk.thread.execute)
        self.changes = logs.ChangeLogger(
            loop,
            dropped=self._dropped,
            writes=disk.writer.write_times,
            configuration=node.raft.configuration,
            health=self._poll_health,
            overrides=self._overrides,
        )

    def status(self) -> dict[str, Any]:
        """This node's status report, as JSON types. The metrics are derived from it."""
        engine, writer, sockets = self._node.engine, self._disk.writer, self._network.sockets
        overload = self._network.receiver.requests.meter
        p50_s, p99_s = writer.write_times()
        return {
            **engine.status(),
            "process": {
                "pid": os.getpid(),
                "version": self._launch.version,
                "build": self._launch.build,
                "history": list(self._history.samples),
                "incarnation": f"{engine.identity.incarnation:016x}",
                **self._condition(),
                "overrides": msgspec.to_builtins(self._overrides()),
                "risks": msgspec.to_builtins(self.risks()),
                "limits": msgspec.to_builtins(engine.limits.uses()),
                "buffers": msgspec.to_builtins(self._memory.budget.buffers.uses()),
                "up_s": round(monotonic_s() - self._launch.began_s, 3),
                "memory_bytes": resident_bytes(),
                "cpu_s": round(processor_s(), 3),
                "keys": self._keys.status(),
                "client_endpoint": sockets.clients_endpoint,
                "http_url": self._node.configuration.http_url,
                **self._counters.status(),
                "log_write_ms_p50": round(p50_s * 1000, 3),
                "log_write_ms_p99": round(p99_s * 1000, 3),
                "log_write_ms_recent": round(writer.recent_write_s() * 1000, 3),
                "log_backlog": writer.backlog,
                "overload": overload.status(monotonic_s(), sockets.client_name),
                "bus": sockets.traffic(),
                "connections": sockets.connections(),
                "descriptor_limit": descriptors.limit(),
                "refusing_connections": sockets.connection_limit.full,
                "dropped": self._dropped(),
            },
        }

    def health_status(self) -> dict[str, Any]:
        """The parts of `status` that /health needs. They ask no plugin, and visit no name."""
        node = self._node
        return {
            "node": node.configuration.name,
            "cluster": node.engine.identity.cluster,
            "raft": node.raft.status(),
            "process": self._condition(),
        }

    def risks(self) -> list[Reason]:
        node = self._node
        control = node.raft.configuration()
        table = cast(PlacementTable, node.engine.replicas[CONTROL].machines["placement"])
        members = control.members if control else ()
        return [*risks(node.configuration, members, table.dead), *self._memory.watch.risks]

    def _condition(self) -> dict[str, Any]:
        configuration = self._node.configuration
        return {
            "health": msgspec.to_builtins(self._check_health()),
            "durability": configuration.durability,
            "disk_full": self._disk.space.failure is not None,
            "insecure": configuration.insecure,
            "store": self._store.status(),
        }

    def _overrides(self) -> list[Reason]:
        return list(overrides(self._node.configuration, self._peers, bool(self._node.store_urls)))

    def _poll_health(self) -> list[Reason]:
        if self._health.is_still_healthy(monotonic_s()):
            reasons = list(self._process_reasons())
        else:
            reasons = self._check_health()
        self._catch_up.poll(is_healthy=not reasons)
        return reasons

    def _check_health(self) -> list[Reason]:
        return [*self._process_reasons(), *self._health.check(monotonic_s())]

    def _process_reasons(self) -> Iterator[Reason]:
        """The health problems that Raft's state does not show."""
        if mismatch := self._network.receiver.version_mismatch():
            yield version_mismatch(f"a peer of {self._node.configuration.name}", mismatch)

    def _dropped(self) -> dict[str, int]:
        by_engine = Counter(self._node.engine.dropped)
        return dict(self._counters.dropped + by_engine + self._network.sockets.counters)
