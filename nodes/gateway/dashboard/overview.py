"""The cluster's health, nodes, partitions and recent load. It names no lock, queue or cache."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import monotonic, sleep
from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from ....clients.config.key_files import KeyPath
from ....clients.errors import PermissionDenied
from ....protocols.mesi.memory import volatile_room
from ....protocols.plugin import CONTROL, GroupId
from ....protocols.users.rules import Rights
from ...access.redaction import redact_use, without_plugin_errors
from ...admin.diagnosis import limits, processes
from ...admin.diagnosis.zones import Zone
from ...admin.report import NO_REPLICA, Report, decode, newest_report
from ...admin.status import PATIENCE_S, SETTLE_S, Observer, Status, commit_indexes, lag
from ...admin.upgrades import UnfinishedUpgrade, unfinished_upgrade
from ...monitoring.history import PERIOD_S, SAMPLES
from ...monitoring.reasons import Cause, Reason
from ..cluster import Cluster
from ..routes.about import StoreHealth
from ..routes.queries import NoQuery, view
from .listing import Shared

PAUSE_S = 0.1
"""Between the samples that confirm an outage."""

IDLE_S = 15.0
"""Unused connections are then closed, or they would keep retrying old addresses and keys."""

_HARMLESS = (
    Cause.OVERRIDDEN,
    Cause.SETTINGS,
    Cause.ZONES,
    Cause.DEAD_MEMBER,
    Cause.NO_ROOM_TO_REPAIR,
)
"""These warnings leave the verdict "healthy"."""

_LIMITS = (Cause.QUEUE_LIMIT, Cause.LIMIT)
_PLUGIN_FAULTS = (Cause.PLUGIN_STOPPED, Cause.PLUGIN_UNSAVED)
"""The reasons of both kinds can quote any user's data, because the node reads them as an admin."""


class NodeCache(msgspec.Struct):
    """All caches at one node, since it started.

    `hits` and `misses` are the reads without and with a fetch. `reads_with_value` found their key.
    `limit_bytes` bounds all values. If it is 0, only the volatile ones are bounded, by
    `volatile_limit_bytes`.
    """

    hits: int
    misses: int
    memory_bytes: int
    limit_bytes: int
    evictions: int
    store: StoreHealth | None
    reads_with_value: int = 0
    volatile_bytes: int = 0
    volatile_limit_bytes: int = 0


class NodeQueues(msgspec.Struct):
    """All queue replicas at one node. `missing_bytes` are yet to be copied or repaired."""

    memory_bytes: int
    memory_limit_bytes: int
    disk_bytes: int
    disk_limit_bytes: int
    missing_bytes: int


class NodeRow(msgspec.Struct):
    """`role` is that in group 0, or "unreachable". Such a node is `slow` if it accepts
    connections, and `dead` if the cluster no longer waits for it. `lag` is in log entries.
    `url` is that of its HTTP port, if it is known."""

    name: str
    endpoint: str
    role: str = "unreachable"
    lag: int | None = None
    memory_bytes: int | None = None
    fsync_ms_p99: float | None = None
    uptime: float | None = None
    version: str | None = None
    cache: NodeCache | None = None
    queues: NodeQueues | None = None
    slow: bool = False
    dead: bool = False
    url: str | UnsetType = UNSET


class PartitionRow(msgspec.Struct):
    """`learners` are receiving a copy. `responding` are the replicas that respond with theirs."""

    number: int
    leader: str | None
    replicas: list[str]
    learners: list[str]
    moving: bool
    responding: list[str] = []


class LoadSample(msgspec.Struct):
    """Operations per second `age` seconds ago, and the response times of the slowest node."""

    age: float
    locks: float
    queues: float
    caches: float
    ms_p50: float
    ms_p99: float


class NodeOverload(msgspec.Struct):
    """`clients` has the largest shares of the waiting work by name. Only an admin sees them."""

    node: str
    clients: dict[str, float]


class ClusterOverview(msgspec.Struct):
    """The diagnosis of `coterie status`, as seen from `node`. Unknown `totals` are left out."""

    node: str
    verdict: Literal["healthy", "degraded", "unavailable"]
    failures_tolerated: int
    reasons: Sequence[Reason]
    nodes: list[NodeRow]
    partitions: list[PartitionRow]
    totals: dict[str, int]
    history: list[LoadSample]
    overloads: list[NodeOverload]
    zones: Sequence[Zone] = ()
    round_trips_ms: dict[str, float] = {}
    upgrade: UnfinishedUpgrade | None = None


class Overview:
    """Polls the nodes from a thread, and only while someone asks."""

    def __init__(
        self, cluster: Cluster, node: str, endpoints: Sequence[str], keys: KeyPath
    ) -> None:
        self._node, self._endpoints, self._keys = node, endpoints, keys
        self._cluster = cluster
        self._responding = 0
        self._thread = ThreadPoolExecutor(1, "dashboard")
        self._observer: Observer | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._silent: set[str] = set()
        self._available = True
        self._shared = Shared(self._read)
        self._histories: dict[str, tuple[float, list[list[float]]]] = {}

    @view("GET /api/cluster")
    async def get(self, query: NoQuery, rights: Rights) -> ClusterOverview:
        """Health, nodes, partitions and recent load."""
        # A failed node must show at once, even while a large cluster's reading is reused.
        if (responding := await self._cluster.responding()) != self._responding:
            self._responding = responding
            self._shared.expire()
        overview, status = await self._shared.get()
        if rights.user.admin:
            return overview
        overloads = [NodeOverload(overload.node, {}) for overload in overview.overloads]
        reports = status.reports
        problems = [p for p in overview.reasons if p.code not in _LIMITS + _PLUGIN_FAULTS]
        redacted = {name: decode(without_plugin_errors(one.json)) for name, one in reports.items()}
        problems += processes.plugin_faults(redacted)
        problems += limits.warnings(reports, partial(redact_use, rights))
        return msgspec.structs.replace(overview, overloads=overloads, reasons=problems)

    async def status(self) -> Status:
        """The nodes' reports. The caller must hide the names that its user may not read."""
        _, status = await self._shared.get()
        return status

    def close(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._thread.submit(self._disconnect)
        self._thread.shutdown(wait=False)

    def _disconnect(self) -> None:
        if self._observer is not None:
            self._observer.__exit__()
            self._observer = None

    def _sample(self) -> Status:
        if self._observer is None:
            self._observer = Observer(self._endpoints, self._keys or None)
        # The cluster may work although this node cannot reach its leader's client port.
        sample = partial(self._observer.sample, trust_followers=True)
        # An election is not an outage. A known outage need not be confirmed for that long.
        deadline = monotonic() + (SETTLE_S if self._available else 0.0)
        try:
            status = sample()
            # Confirm bad news: a busy node can be late, and always trails a first sample.
            behind = any(problem.code == Cause.BEHIND for problem in status.diagnosis.problems)
            if _silent(status) - self._silent or not status.available:
                status = sample(wait_s=PATIENCE_S)
            elif behind:
                status = sample()
            while not status.available and monotonic() < deadline:
                sleep(PAUSE_S)
                status = sample(wait_s=PATIENCE_S)
        except PermissionDenied:
            self._disconnect()
            raise
        self._silent, self._available = _silent(status), status.available
        if self._silent:
            self._disconnect()  # the keys may have been rotated
        return status

    async def _read(self) -> tuple[tuple[ClusterOverview, Status], int]:
        loop = asyncio.get_running_loop()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = loop.call_later(IDLE_S, self._thread.submit, self._disconnect)
        status = await loop.run_in_executor(self._thread, self._sample)
        reports = status.reports
        commits, problems = commit_indexes(status), status.diagnosis.problems
        groups = status.diagnosis.groups
        degraded = any(problem.code not in _HARMLESS for problem in problems)
        overview = ClusterOverview(
            self._node,
            "unavailable" if not status.available else "degraded" if degraded else "healthy",
            status.diagnosis.tolerates,
            problems,
            [_node(*node, commits, status) for node in status.nodes],
            [
                _partition(number, reports, groups[number].copies)
                for number in range(1, len(groups))
            ],
            _totals(list(reports.values()), len(groups) - 1, status.quorum),
            self._history(reports),
            _overloads(reports),
            status.diagnosis.zones,
            status.round_trips_ms,
            unfinished_upgrade(status.nodes),
        )
        queues = sum(report.queue.count for report in reports.values())
        # The end of an outage shows at once.
        return (overview, status), queues if status.available else 0

    def _history(self, reports: dict[str, Report]) -> list[LoadSample]:
        """Align the nodes' samples by age. Those of a node that failed stay until they are old."""
        now = monotonic()
        self._histories |= {n: (now, r.process.history) for n, r in reports.items()}
        slots: dict[int, list[list[float]]] = {}
        for name, (at, samples) in list(self._histories.items()):
            missed = round((now - at) / PERIOD_S)
            if missed >= SAMPLES:
                del self._histories[name]
            for slot, sample in zip(range(missed, SAMPLES), reversed(samples), strict=False):
                slots.setdefault(slot, []).append(sample)
        history = []
        for slot in sorted(slots, reverse=True):
            columns = list(zip(*slots[slot], strict=False))
            history.append(
                LoadSample(slot * PERIOD_S, *map(sum, columns[:3]), *map(max, columns[3:5]))
            )
        return history


def _silent(status: Status) -> set[str]:
    """The nodes that should respond, and do not."""
    return {name for name, _, report in status.nodes if report is None}.difference(status.dead)


def _overloads(reports: dict[str, Report]) -> list[NodeOverload]:
    return [
        NodeOverload(name, report.process.overload.clients)
        for name, report in reports.items()
        if report.process.overload.overloaded
    ]


def _totals(reports: list[Report], partitions: int, quorum: bool) -> dict[str, int]:
    """Every node has all locks, but reports only the queues of the partitions that it leads."""
    if not reports:
        return {}
    locks = newest_report(reports).lock
    # Without a quorum, the silent nodes may have gone on.
    totals = {"lock_held": locks.held, "lock_waits": locks.waits} if quorum else {}
    groups = (group for report in reports for group in report.raft.groups.items())
    led = [number for number, state in groups if number != CONTROL and state.leads]
    if len(led) == len(set(led)) == partitions:
        totals["queue_count"] = sum(report.queue.count for report in reports)
        if not any(report.queue.outdated for report in reports):
            totals["queue_ready"] = sum(report.queue.ready for report in reports)
            totals["queue_dead"] = sum(report.queue.dead for report in reports)
    return totals


def _node(
    name: str, endpoint: str, report: Report | None, commits: dict[GroupId, int], status: Status
) -> NodeRow:
    if report is None:
        return NodeRow(name, endpoint, slow=endpoint in status.slow, dead=name in status.dead)
    process = report.process
    return NodeRow(
        name,
        endpoint,
        report.control.role,
        lag(report, commits),
        process.memory_bytes,
        process.log_write_ms_p99,
        process.up_s,
        process.version,
        _cache(report),
        _queues(report),
        url=process.http_url or UNSET,
    )


def _cache(report: Report) -> NodeCache | None:
    memory = report.mesi.memory
    if memory is None:
        return None
    cacher = report.mesi.cacher
    store = report.process.store
    return NodeCache(
        hits=cacher.hits,
        misses=sum(cacher.misses.values()),
        memory_bytes=memory.durable_bytes + memory.volatile_bytes,
        limit_bytes=memory.limit_bytes,
        evictions=memory.evictions,
        store=StoreHealth(store.up, store.full, store.failure, store.warning) if store else None,
        reads_with_value=cacher.reads_with_value,
        volatile_bytes=memory.volatile_bytes,
        volatile_limit_bytes=volatile_room(
            memory.limit_bytes, memory.durable_bytes, memory.default_limit_bytes
        ),
    )


def _queues(report: Report) -> NodeQueues | None:
    queue = report.queue
    if queue.memory_bytes is None or queue.disk_bytes is None:
        return None
    return NodeQueues(
        memory_bytes=queue.memory_bytes,
        memory_limit_bytes=queue.memory_bytes_max,
        disk_bytes=queue.disk_bytes,
        disk_limit_bytes=queue.disk_bytes_max,
        missing_bytes=report.raft.missing_bodies,
    )


def _partition(number: int, reports: dict[str, Report], copies: Sequence[str]) -> PartitionRow:
    states = [one.raft.groups[number] for one in reports.values() if number in one.raft.groups]
    best = max(states, key=lambda state: (state.term, state.commit), default=NO_REPLICA)
    voters = sorted(best.voters)
    return PartitionRow(
        number,
        best.leader or None,
        voters,
        sorted(member.node for member in best.members if not member.voter),
        any(number in report.placement.moving for report in reports.values()),
        [name for name in voters if name in copies],
    )
