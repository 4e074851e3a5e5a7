"""Starts a cluster for a benchmark and reads its counters, progress and disk usage."""

from __future__ import annotations

import contextlib
import json
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from ...clients.cli.common import NoQuorum, WrongUsage, exported
from ...clients.config import key_files as keys
from ...clients.errors import Unavailable
from ...nodes.admin.administration import Administration
from ...nodes.admin.probe import NodeProbe
from ...nodes.admin.status import collect
from ...nodes.local.cluster import LocalCluster
from ...protocols.plugin import CONTROL
from ...protocols.session.messages import Describe, Described
from ...protocols.users.messages import AddUser, User
from .options import ONE_LEADER

RESPONSE_TIMEOUT_S = 1.0
NODES = 3
WAIT_S = 60.0
"""A benchmark fails if recovery or catching up takes longer."""
SETTLE_S = 3.0
"""A pause before a measurement, in which start-up work ends and unused leases lapse."""


@contextlib.contextmanager
def cluster_endpoints(
    endpoints: str | None, durability: str, store: str = "embedded", *, secure: bool = False
) -> Iterator[list[str]]:
    """Yield the given endpoints, or those of a temporary cluster."""
    if endpoints:
        if secure:
            raise WrongUsage("--secure starts its own cluster; for a running one set COTERIE_KEYS")
        if wants_one_leader():
            raise WrongUsage(
                "--one-leader starts its own cluster; give a running one's nodes --avoid-leading"
            )
        addresses = [endpoint.strip() for endpoint in endpoints.split(",")]
        read_counters(addresses)
        yield addresses
        return
    with temporary_cluster(durability, store=store, keys=secure) as cluster:
        yield list(cluster.endpoints)


@contextlib.contextmanager
def temporary_cluster(
    durability: str, nodes: int = NODES, **settings: Any
) -> Iterator[LocalCluster]:
    env, one_leader = {"COTERIE_DURABILITY": durability}, wants_one_leader()
    if one_leader and nodes > NODES:
        raise WrongUsage(f"with over {NODES} nodes, none has all partitions; drop --one-leader")
    try:
        with (
            LocalCluster(nodes=nodes, env=env, one_leader=one_leader, **settings) as cluster,
            as_user(cluster),
        ):
            if one_leader:
                _await_one_leader(cluster)
            yield cluster
    except Unavailable as error:
        raise NoQuorum(str(error)) from error


def wants_one_leader() -> bool:
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get(ONE_LEADER))


def _await_one_leader(cluster: LocalCluster) -> None:
    deadline = time.monotonic() + WAIT_S
    with Administration(cluster.endpoints, keys=cluster.keys) as admin:
        while any(admin.leader(group) != "node1" for group in range(admin.ring().partitions + 1)):
            if time.monotonic() > deadline:
                raise Unavailable(f"node1 does not lead all groups after {WAIT_S:g} s")
            time.sleep(0.1)


def as_user(cluster: LocalCluster) -> contextlib.AbstractContextManager[None]:
    """Make new clients, also in child processes, a user whose requests are checked by rules. On a
    cluster without keys they get none."""
    path = ""
    if cluster.keys:
        path, issued = str(cluster.data_dir / "bench.key"), keys.load(cluster.keys).issue("bench")
        keys.save(path, issued)
        rules = ("lock:*:write", "queue:*:write", "cache:*:write")
        user = User(issued.name, rules, False, issued.public, b"")
        with Administration(cluster.endpoints, WAIT_S, keys=cluster.keys) as admin:
            admin.change_users(AddUser(user, admin.users().revision))
    return exported(keys.VARIABLE, path)


class Counters(NamedTuple):
    """The status of each reachable node, by name. Its counters are cumulative."""

    nodes: dict[str, dict[str, Any]]

    @property
    def durability(self) -> str:
        return "/".join(sorted(set(self.of_processes("durability"))))

    def of_processes(self, field: str) -> list[Any]:
        return [node["process"][field] for node in self.nodes.values()]

    def of_group_0(self, field: str) -> int:
        """The highest "term" or "commit" index that a node reports."""
        return max(int(node["raft"]["groups"][str(CONTROL)][field]) for node in self.nodes.values())

    def of_homes(self, field: str) -> int:
        """A cache counter, summed over the nodes."""
        return sum(node["mesi"]["homes"][field] for node in self.nodes.values())

    def elections_since(self, before: Counters) -> int:
        return self.of_group_0("term") - before.of_group_0("term")

    def cpu_since(self, before: Counters) -> dict[str, float]:
        earlier = {name: node["process"]["cpu_s"] for name, node in before.nodes.items()}
        return {
            name: node["process"]["cpu_s"] - earlier.get(name, 0.0)
            for name, node in self.nodes.items()
        }


def read_counters(addresses: Sequence[str]) -> Counters:
    """Query every node. Raises `NoQuorum` if there is no leader."""
    try:
        status = collect(addresses)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--endpoints") from error
    if not status.quorum:
        raise NoQuorum("no leader is reachable; run 'coterie status'")
    return Counters({name: report.json for name, report in status.reports.items()})


def poll_counters(endpoints: Sequence[str]) -> Counters:
    """Query these nodes once, without waiting for the cluster to settle."""
    with NodeProbe() as probe:
        statuses = _node_statuses(probe, endpoints)
    return Counters({statuses[e]["node"]: statuses[e] for e in endpoints if e in statuses})


def _node_statuses(probe: NodeProbe, endpoints: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the status of each reachable node, by endpoint."""
    responses = probe.request(endpoints, Describe(), timeout_s=RESPONSE_TIMEOUT_S)
    return {
        endpoint: json.loads(response.status)
        for endpoint, response in responses.items()
        if isinstance(response, Described)
    }


def restart(cluster: LocalCluster, indexes: list[int], serve: Callable[[], None]) -> float:
    """Restart nodes in parallel and return the seconds until `serve` returns."""
    began = time.perf_counter()
    with ThreadPoolExecutor(len(indexes)) as pool:
        list(pool.map(cluster.restart, indexes))
    serve()
    return time.perf_counter() - began


def caught_up(endpoints: Sequence[str], index: int) -> None:
    """Wait until a node has applied, in all its groups, what the leader of group 0 has committed
    now. Raises `Unavailable`."""
    own, control = endpoints[index], str(CONTROL)
    goals: dict[str, int] = {}
    deadline = time.perf_counter() + WAIT_S
    with NodeProbe() as probe:
        while time.perf_counter() < deadline:
            requested = [own] if goals else endpoints
            reported = {
                e: node["raft"]["groups"] for e, node in _node_statuses(probe, requested).items()
            }
            for groups in reported.values():
                if not goals and groups.get(control, {}).get("role") == "leader":
                    goals = {group: state["commit"] for group, state in groups.items()}
            held = reported.get(own, {})
            behind = [g for g, state in held.items() if state["applied"] < goals.get(g, 0)]
            if goals and control in held and not behind:
                return
            time.sleep(0.02)
    raise Unavailable(f"the node at {own} has not caught up within {WAIT_S:g} s")


def await_free_vote(endpoint: str) -> None:
    """Wait until a restarted node has lifted its vote guards. Raises `Unavailable`."""
    deadline = time.perf_counter() + WAIT_S
    with NodeProbe() as probe:
        while time.perf_counter() < deadline:
            for node in _node_statuses(probe, [endpoint]).values():
                if not any(state.get("recovering") for state in node["raft"]["groups"].values()):
                    return
            time.sleep(0.02)
    raise Unavailable(f"the node at {endpoint} still withholds votes after {WAIT_S:g} s")


def heap_bytes(pid: int) -> int:
    """Resident anonymous memory. Without Linux's /proc, all resident memory."""
    try:
        kibibytes = Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]
    except (OSError, IndexError):
        kibibytes = subprocess.check_output(["ps", "-o", "rss=", "-p", str(pid)], text=True)
    return 1024 * int(kibibytes)


def largest_heap_bytes(cluster: LocalCluster) -> int:
    return max(heap_bytes(cluster.pid(index)) for index in range(len(cluster.endpoints)))


class Disk(msgspec.Struct, frozen=True):
    """Disk usage of a node, in bytes and files."""

    log_bytes: int
    segments: int
    snapshot_bytes: int
    snapshots: int


def disk_of(directory: Path) -> Disk:
    segments, snapshots = sizes(directory / "log", ".wal"), sizes(directory / "snapshots", "")
    return Disk(sum(segments), len(segments), sum(snapshots), len(snapshots))


def sizes(directory: Path, suffix: str) -> list[int]:
    """Return the sizes of matching files, skipping any deleted meanwhile."""
    found = []
    for path in sorted(directory.glob(f"*{suffix}")):
        try:
            found.append(path.stat().st_size)
        except FileNotFoundError:
            continue
    return found
