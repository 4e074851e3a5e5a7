"""Collects the status reports of all nodes and formats them as a table or as JSON.

The quorum is tested with a linearizable read, not inferred from the reports.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from ...clients.config.key_files import KeyPath
from ...clients.config.parsing import describe_bytes
from ...clients.terminal import escaped
from ...protocols.plugin import CONTROL, GroupId
from ...protocols.queue.stats import LISTED_MAX
from ...protocols.replica.body_files import UNLIMITED
from ...protocols.session.messages import Describe
from ...protocols.versions import CLUSTER, is_removable
from ..monitoring.reasons import OUTAGES, Cause, Reason, version_mismatch
from .diagnosis import Diagnosis, Node, diagnose, loaded_keys, round_trips
from .probe import NodeProbe, await_leader, reads, reports
from .report import Json, Report
from .upgrades import cluster_version, unfinished_upgrade, waits_for

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text

RESPONSE_WAIT_S = 0.5
PATIENCE_S = 1.5
"""How long nodes get to respond before their silence is believed."""

READ_WAIT_S = 1.0
"""Longer than the election after a crash takes."""

COLUMNS = (
    "NODE", "ENDPOINT", "ROLE", "TERM", "LED", "LOG", "APPLIED", "LAG", "FSYNC P99", "MEMORY",
    "DURABILITY", "INSECURE", "VERSION",
)  # fmt: skip
WORDS = ("NODE", "ENDPOINT", "ROLE", "DURABILITY", "INSECURE", "VERSION")
OPTIONAL_COLUMNS = ("LOG", "APPLIED", "VERSION", "DURABILITY", "LED", "MEMORY", "FSYNC P99", "TERM")
"""Columns that a narrow terminal drops, in this order."""

ROLE_STYLES = {"leader": "green", "slow": "yellow", "silent": "red", "dead": "red"}

SPACE_COLUMNS = ("NODE", "QUEUE MEMORY", "QUEUE DISK", "TO COPY")

SETTLE_S = 3.0
"""How long `collect` waits for an election or a brief lag to pass."""

LASTING = (
    Cause.UNREACHABLE,
    Cause.REPAIRING,
    Cause.DEAD_MEMBER,
    Cause.NOT_MEMBER,
    Cause.DISK_FULL,
    Cause.FOREIGN_CLUSTER,
    Cause.QUEUE_LIMIT,
    Cause.LIMIT,
    Cause.OVERRIDDEN,
    Cause.KEYS,
    Cause.SETTINGS,
    Cause.ZONES,
    Cause.SLOW_DISK,
    Cause.SLOW_LINK,
    Cause.MOVE_WAITS,
    Cause.NO_ROOM_TO_REPAIR,
)


class Status(NamedTuple):
    """One observation of a cluster. `leader` is "" when none was found."""

    nodes: list[Node]
    leader: str
    quorum: bool
    diagnosis: Diagnosis = Diagnosis()
    slow: frozenset[str] = frozenset()
    """The endpoints that accept connections, but did not respond in time."""
    relays: tuple[tuple[str, str], ...] = ()
    """(endpoint, the relay's address) for each node that responded only through another."""

    @property
    def ok(self) -> bool:
        """Whether all data is available and the members agree."""
        return self.quorum and not self.diagnosis.errors

    @property
    def available(self) -> bool:
        """Whether all data is available."""
        return self.quorum and all(p.code not in OUTAGES for p in self.diagnosis.problems)

    @property
    def reports(self) -> dict[str, Report]:
        """The reports of the nodes that respond, by name."""
        return {name: report for name, _, report in self.nodes if report}

    @property
    def responding(self) -> int:
        return sum(report is not None for _, _, report in self.nodes)

    @property
    def dead(self) -> list[str]:
        """The dead members that still do not respond."""
        return [
            name for name, _, report in self.nodes if not report and name in self.diagnosis.dead
        ]

    @property
    def round_trips_ms(self) -> dict[str, float]:
        return round_trips.by_node(self.reports)


class Observer:
    """Polls a cluster. A context manager; not thread-safe."""

    def __init__(self, endpoints: Sequence[str], keys: KeyPath | None = None) -> None:
        """Raises ValueError if `endpoints` is empty."""
        if not endpoints:
            raise ValueError("no node given; use tcp://HOST:PORT,…")
        self._given = list(dict.fromkeys(endpoints))
        self._probe = NodeProbe(keys)
        self._baseline: Sequence[Node] = ()

    def __enter__(self) -> Observer:
        return self

    def __exit__(self, *exception: object) -> None:
        self._probe.close()

    def sample(
        self, *, wait_s: float = RESPONSE_WAIT_S, read: bool = True, trust_followers: bool = False
    ) -> Status:
        """Discover the members and collect their reports. Without `read`, a claim to lead is taken
        on trust. With `trust_followers`, so is a leader that has followers but does not respond to
        us. Raises ValueError for an invalid endpoint."""
        probe = self._probe
        located_by = probe.locate(self._given, wait_s)
        advertised = {
            member.node: member.client_endpoint
            for response in located_by.values()
            for member in response.members
        }
        reached = {response.node for response in located_by.values()}
        unreached = [e for node, e in advertised.items() if node not in reached]
        targets = [*self._given, *located_by, *unreached]
        responses = reports(probe.request(targets, Describe(), timeout_s=wait_s))
        if read and (counting := _counting(responses)):
            self._await_counts(counting, wait_s)
            responses = reports(probe.request(targets, Describe(), timeout_s=wait_s))
        slow = frozenset(probe.slow)
        relay_of = dict(probe.relay_of)
        # Two clusters may use the same names.
        distinct: dict[tuple[str, int], Node] = {}
        for endpoint in targets:
            if report := responses.get(endpoint):
                name = report.node
                distinct.setdefault((name, report.cluster), (name, endpoint, report))
        nodes = list(distinct.values())
        relays = tuple((e, relay_of[e]) for _, e, _ in nodes if e in relay_of)
        responding = {name for name, _ in distinct}
        nodes += [(name, e, None) for name, e in advertised.items() if name not in responding]
        if not advertised:  # no member list, so silent nodes have no name
            nodes += [("?", e, None) for e in self._given if not responses.get(e)]
        nodes.sort(key=lambda node: node[:2])
        leader = _claimed(nodes)
        if read and located_by:
            leader = self._serving(nodes, leader, max(READ_WAIT_S, wait_s))
        if trust_followers and not leader:
            leader = _followed(nodes)
        diagnosis = diagnose(nodes, leader != "", self._baseline, slow, probe.cluster_keys())
        if mismatches := [version_mismatch(*item) for item in probe.mismatches.items()]:
            others = diagnosis.problems if responding else ()
            diagnosis = diagnosis._replace(problems=[*mismatches, *others])
        elif probe.wrong_ports and not responding:
            step = "; ".join(probe.wrong_ports.values())
            reason = Reason(Cause.UNAVAILABLE, "no node answers", step)
            diagnosis = diagnosis._replace(problems=[reason])
        # Give lagging replicas a fixed goal: under load they never reach a moving one.
        if not self._baseline or all(p.code != Cause.BEHIND for p in diagnosis.problems):
            self._baseline = [node for node in nodes if node[2]]
        return Status(nodes, leader, leader != "", diagnosis, slow, relays)

    def _await_counts(self, endpoints: list[str], wait_s: float) -> None:
        deadline = time.monotonic() + SETTLE_S
        while endpoints and time.monotonic() < deadline:
            time.sleep(0.1)
            responses = self._probe.request(endpoints, Describe(), timeout_s=wait_s)
            endpoints = _counting(reports(responses))

    def _serving(self, nodes: Sequence[Node], claimed: str, wait_s: float) -> str:
        """The node that serves a read of group 0, or ""."""
        # Ask directly first: a search begins with timeouts that are too short for a slow link.
        for name, endpoint, report in nodes:
            if report and name == claimed and reads(self._probe, endpoint, report.cluster, wait_s):
                return name
        endpoints = [endpoint for _, endpoint, _ in nodes]  # a majority counts silent nodes too
        serving = await_leader(self._probe, endpoints, time.monotonic() + READ_WAIT_S)
        return serving.node if serving is not None else ""


def collect(endpoints: Sequence[str], keys: KeyPath | None = None) -> Status:
    """Poll until passing problems are gone, for at most about `SETTLE_S`. Raises ValueError for an
    invalid endpoint."""
    deadline, wait_s = time.monotonic() + SETTLE_S, RESPONSE_WAIT_S
    with Observer(endpoints, keys) as observer:
        while True:
            status = observer.sample(wait_s=wait_s)
            settled = all(problem.code in LASTING for problem in status.diagnosis.problems)
            # A slow link looks like a silent node at first.
            hopeless = not status.responding and wait_s == PATIENCE_S
            if settled or hopeless or time.monotonic() > deadline:
                return status
            wait_s = RESPONSE_WAIT_S if status.available else PATIENCE_S
            time.sleep(0.05)


def _counting(responses: dict[str, Report]) -> list[str]:
    """The endpoints of the nodes that are still counting their many queues."""
    return [e for e, report in responses.items() if report.queue.outdated]


def _claimed(nodes: Sequence[Node]) -> str:
    """The node that claims to lead group 0 in the highest term."""
    latest, leader = -1, ""
    for name, _, report in nodes:
        if report and report.control.leads and report.control.term > latest:
            latest = report.control.term
            leader = name
    return leader


def _followed(nodes: Sequence[Node]) -> str:
    """A silent node that a responding one follows in group 0, or ""."""
    leaders = {report.control.leader for _, _, report in nodes if report}
    return next((name for name, _, report in nodes if report is None and name in leaders), "")


def _exact(report: Report | None) -> Json | None:
    """Format the cluster id as hex, since JSON readers may round 64-bit numbers."""
    return {**report.json, "cluster": f"{report.cluster:016x}"} if report else None


def to_json(status: Status) -> dict[str, Any]:
    """The status as a JSON object, with each node's full report."""
    nodes = [
        {
            "node": name,
            "endpoint": endpoint,
            "answers": report is not None,
            "slow": endpoint in status.slow,
            "dead": name in status.diagnosis.dead,
            "relay": dict(status.relays).get(endpoint),
            "status": _exact(report),
        }
        for name, endpoint, report in status.nodes
    ]
    upgrade = unfinished_upgrade(status.nodes)
    return {
        "quorum": status.quorum,
        "leader": status.leader,
        "ok": status.ok,
        "cluster_version": cluster_version(status.nodes),
        "unfinished_upgrade": upgrade.supported if upgrade and not upgrade.waits_for else None,
        "plugins": msgspec.to_builtins(_plugins(status)),
        "failures_tolerated": status.diagnosis.tolerates,
        "zones": msgspec.to_builtins(status.diagnosis.zones),
        "avoid_leading": list(status.diagnosis.avoid_leading),
        "round_trips_ms": status.round_trips_ms,
        "problems": msgspec.to_builtins(status.diagnosis.problems),
        "nodes": nodes,
    }


def to_text(status: Status) -> str:
    """A plain table followed by the summary."""
    return f"{aligned([COLUMNS, *rows(status)])}\n\n{summary(status)}"


def aligned(rows: Sequence[Sequence[str]]) -> str:
    """Rows of equal length as a plain table."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def fitted_table(
    columns: Sequence[str],
    rows: Sequence[Sequence[Text]],
    *,
    left: Sequence[str],
    optional: Sequence[str] = (),
    width: int = 0,
    wrapped: str = "",
) -> Table:
    """A table that drops its `optional` columns, in order, until it fits into `width`. The cells
    are `Text`, not markup, because they come from remote nodes."""
    from rich.table import Table

    widths = [2 + max(map(len, column)) for column in zip(columns, *rows, strict=True)]
    places = list(range(len(columns)))
    for name in optional:
        if sum(widths[place] for place in places) - 2 > width:  # the last has no padding
            places.remove(columns.index(name))
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for name in [columns[place] for place in places]:
        table.add_column(name, justify="left" if name in left else "right", no_wrap=name != wrapped)
    for row in rows:
        table.add_row(*[row[place] for place in places])
    return table


def to_table(status: Status, width: int) -> Table:
    """The table for a terminal of this width."""
    from rich.text import Text

    styled = []
    for row in rows(status):
        style = ROLE_STYLES.get(row[COLUMNS.index("ROLE")], "")
        styled.append([Text(cell, style if column < 3 else "") for column, cell in enumerate(row)])
        if row[insecure := COLUMNS.index("INSECURE")] == "yes":
            styled[-1][insecure].stylize("yellow")
    return fitted_table(COLUMNS, styled, left=WORDS, optional=OPTIONAL_COLUMNS, width=width)


def rows(status: Status) -> list[list[str]]:
    """A row of `COLUMNS` per node. LOG and APPLIED are entries summed over all groups; LAG counts
    entries committed on any node and not applied on this one."""
    commits = commit_indexes(status)
    return [_row(node, commits, status) for node in status.nodes]


def commit_indexes(status: Status) -> dict[GroupId, int]:
    """The highest commit index that any node reports, by group."""
    commits: dict[GroupId, int] = {}
    for _, _, report in status.nodes:
        for number, group in report.raft.groups.items() if report else ():
            commits[number] = max(commits.get(number, 0), group.commit)
    return commits


def lag(report: Report, commits: Mapping[GroupId, int]) -> int:
    return sum(max(0, commits[n] - group.applied) for n, group in report.raft.groups.items())


def summary(status: Status) -> str:
    """The leader, the fault tolerance, and each problem with its next step."""
    response = f"{status.responding} of {len(status.nodes)} nodes answer"
    if dead := len(status.dead):
        response += f", and {dead} {'is' if dead == 1 else 'are'} dead"
    if status.quorum:
        lines = [f"{status.leader} leads; {response}"]
    else:  # without any response, the cluster may well be serving at other endpoints
        lines = [f"{'no quorum' if status.responding else 'no contact'}: {response}"]
    lines += [
        f"{endpoint} cannot be reached from here, and is relayed through {relay}"
        for endpoint, relay in status.relays
    ]
    diagnosis = status.diagnosis
    if status.ok:
        lines.append(tolerance(diagnosis))
        lines.append(_version_line(status))
    lines += map(str, diagnosis.zones)
    if diagnosis.avoid_leading:
        lines.append(f"leading only when no other node can: {', '.join(diagnosis.avoid_leading)}")
    for plugin in _plugins(status):
        state = f"version {plugin.version} is enabled" if plugin.version else "not enabled"
        lacking = ", ".join(plugin.missing_on)
        lines.append(f"plugin {plugin.name}: {state}" + (lacking and f"; missing on {lacking}"))
    for problem in diagnosis.problems:
        level = "error" if problem in diagnosis.errors else "warning"
        # Also newlines, with which a plugin's error could add lines of its own.
        lines += [f"{level}: {escaped(problem.message)}", f"  next: {escaped(problem.next_step)}"]
        if problem.code == Cause.QUEUE_LIMIT:
            lines += [f"  {line}" for line in _largest_queues(status)]
    return "\n".join(lines)


def round_trip_line(status: Status) -> str:
    """Each node's usual round trip to its peers. "" in the first seconds."""
    times = [f"{node} {time_ms:.1f} ms" for node, time_ms in status.round_trips_ms.items()]
    return f"round trips to peers: {', '.join(times)}" if times else ""


def key_table(status: Status) -> str:
    """The start of each public key that a node has loaded. "" without keys."""
    found = loaded_keys.rows(status.reports)
    return aligned([loaded_keys.COLUMNS, *found]) if found else ""


def queue_space(status: Status) -> str:
    """What queues use of each node's limits, and the largest queues. "" if there is no queue."""
    found = [(name, report) for name, _, report in status.nodes if report]
    if not any(report.queue.count for _, report in found):
        return ""
    table = [
        (
            name,
            _share(report.queue.memory_bytes, report.queue.memory_bytes_max),
            _share(report.queue.disk_bytes, report.queue.disk_bytes_max),
            describe_bytes(report.raft.missing_bodies),
        )
        for name, report in found
    ]
    table += [(name, "-", "-", "-") for name, _, report in status.nodes if not report]
    return "\n".join([aligned([SPACE_COLUMNS, *table]), *_largest_queues(status)])


def _share(used_bytes: int | None, limit: int) -> str:
    if used_bytes is None:
        return "-"
    used = describe_bytes(used_bytes)
    return f"{used} of {describe_bytes(limit)}" if limit < UNLIMITED else used


def _largest_queues(status: Status) -> list[str]:
    """A line for the queue that takes the most disk space, and one for memory if that differs."""
    sizes = {
        name: (queue.disk_bytes, queue.memory_bytes)
        for _, _, report in status.nodes
        if report
        for name, queue in report.queue.queues.items()
    }
    names = [
        max(sizes, key=lambda name: sizes[name][place])
        for place in (0, 1)
        if any(size[place] for size in sizes.values())
    ]
    kind = "queue" if _lists_largest_queues(status) else "visible queue"
    return [
        f"largest {kind}{' in memory' * number}: {name!r}, {describe_bytes(sizes[name][1])} in"
        f" memory and {describe_bytes(sizes[name][0])} on disk"
        for number, name in enumerate(dict.fromkeys(names))
    ]


def _lists_largest_queues(status: Status) -> bool:
    """Only a partition's leader lists its queues, and only those that the user may read."""
    sections = [report.queue for _, _, report in status.nodes if report]
    return all(group.leader for group in status.diagnosis.groups[1:]) and all(
        len(one.queues) >= min(one.count, LISTED_MAX) for one in sections
    )


class PluginRow(msgspec.Struct):
    """A third-party plugin. `version` is None unless it is enabled."""

    name: str
    version: int | None
    missing_on: list[str]


def _plugins(status: Status) -> list[PluginRow]:
    """The third-party plugins that are enabled, or installed on a node that responds."""
    reports = status.reports
    latest = max(reports.values(), key=lambda report: report.control.commit, default=None)
    in_force = latest.raft.versions if latest else {}
    installed = {node: one.raft.supported_versions for node, one in reports.items()}
    return [
        PluginRow(name, in_force.get(name), [n for n in installed if name not in installed[n]])
        for name in sorted(filter(is_removable, set(in_force).union(*installed.values())))
    ]


def _version_line(status: Status) -> str:
    """The cluster version, and what each pending upgrade waits for."""
    rafts = [report.raft for _, _, report in status.nodes if report]
    newest = dict(sorted(pair for r in rafts for pair in r.supported_versions.items()))
    parts = [f"{CLUSTER} {cluster_version(status.nodes)}"]
    for plugin in _plugins(status):
        if not plugin.version:
            del newest[plugin.name]
    for what, version in newest.items():
        obstacle = waits_for(status.nodes, what, version)
        if obstacle and all(raft.in_force(what) < version for raft in rafts):
            parts.append(f"{what} {version} waits for {obstacle}")
    upgrade = unfinished_upgrade(status.nodes)
    if upgrade and not upgrade.waits_for:
        parts.append(
            f"every node supports {upgrade.supported}\n  next: run 'coterie upgrade finish'. Until"
            " then, nodes can go back to their previous release"
        )
    return "; ".join(parts) + (f"\n  withheld: {upgrade.withheld}" if upgrade else "")


def tolerance(diagnosis: Diagnosis) -> str:
    return f"tolerates {diagnosis.tolerates} more node failure{'s' * (diagnosis.tolerates != 1)}"


def _row(node: Node, commits: Mapping[GroupId, int], status: Status) -> list[str]:
    name, endpoint, report = node
    if report is None:
        role = "dead" if name in status.dead else "slow" if endpoint in status.slow else "silent"
        return [name, endpoint, role, *["-"] * (len(COLUMNS) - 3)]
    groups = report.raft.groups
    process = report.process
    control = report.control
    partitions = [group for number, group in groups.items() if number != CONTROL]
    led = sum(group.leads for group in partitions)
    return [
        name,
        endpoint,
        control.role,
        str(control.term),
        f"{led}/{len(partitions)}",
        str(sum(group.last_index for group in groups.values())),
        str(sum(group.applied for group in groups.values())),
        str(lag(report, commits)),
        f"{process.log_write_ms_p99:.1f} ms",
        f"{process.memory_bytes / 2**20:.1f} MiB",
        process.durability,
        "yes" if process.insecure else "no",
        process.version,
    ]
