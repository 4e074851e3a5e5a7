"""What the benches need of a cluster: how far its nodes are, and how to say that nobody leads.

The law: it asks the nodes what they say of themselves, and changes nothing.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from ..clients.errors import Unavailable
from ..nodes.admin.probe import NodeProbe
from ..nodes.admin.status import collect
from ..nodes.local.cluster import LocalCluster
from ..protocols.plugin import CONTROL
from ..protocols.session.messages import Describe, Described

ANSWER_S = 1.0
NODES = 3
WAIT_S = 60.0
"""How long a cluster may take to go on, or a node to catch up; then the bench fails."""


class NoQuorum(click.ClickException):
    """Nobody leads; EX_UNAVAILABLE of BSD's sysexits."""

    exit_code = 69


@contextlib.contextmanager
def served(endpoints: str | None, durability: str, store: str = "embedded") -> Iterator[list[str]]:
    """The endpoints of a running cluster, or of one started for the run."""
    if endpoints:
        addresses = [endpoint.strip() for endpoint in endpoints.split(",")]
        look(addresses)
        yield addresses
        return
    cluster = LocalCluster(nodes=NODES, store=store, env={"COTERIE_DURABILITY": durability})
    try:
        cluster.start()
    except Unavailable as error:
        raise NoQuorum(str(error)) from error
    try:
        yield list(cluster.endpoints)
    finally:
        cluster.close()


class Sight(NamedTuple):
    """What the nodes say of themselves at one moment. `cpu_s` since each began, by node;
    `commits`: entries committed in the group of locks."""

    cpu_s: dict[str, float]
    durability: str
    term: int
    commits: int


def look(addresses: list[str]) -> Sight:
    """Ask every node how it is; the command ends with 69 when nobody leads."""
    try:
        status = collect(addresses)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--endpoints") from error
    if not status.quorum:
        raise NoQuorum("no leader answers; see what 'coterie status' says")
    told = {name: said for name, _, said in status.nodes if said is not None}
    modes = sorted({said["process"]["durability"] for said in told.values()})
    return Sight(
        {name: said["process"]["cpu_s"] for name, said in told.items()},
        "/".join(modes),
        max(said["raft"]["groups"]["0"]["term"] for said in told.values()),
        max(said["raft"]["groups"]["0"]["commit"] for said in told.values()),
    )


def described(asker: NodeProbe, endpoints: Sequence[str]) -> dict[str, dict[str, Any]]:
    """What each node that answers says of itself, by endpoint."""
    answers = asker.ask(endpoints, Describe(), timeout_s=ANSWER_S)
    return {
        endpoint: json.loads(answer.status)
        for endpoint, answer in answers.items()
        if isinstance(answer, Described)
    }


def caught_up(endpoints: Sequence[str], index: int) -> None:
    """Wait until a node has applied, in every group it holds, what the leader of group 0 had
    committed there when this was called. Raises `Unavailable`."""
    own, control = endpoints[index], str(CONTROL)
    goals: dict[str, int] = {}
    deadline = time.perf_counter() + WAIT_S
    with NodeProbe() as asker:
        while time.perf_counter() < deadline:
            asked = [own] if goals else endpoints
            said = {e: node["raft"]["groups"] for e, node in described(asker, asked).items()}
            for groups in said.values():
                if not goals and groups.get(control, {}).get("role") == "leader":
                    goals = {group: state["commit"] for group, state in groups.items()}
            held = said.get(own, {})
            behind = [g for g, state in held.items() if state["applied"] < goals.get(g, 0)]
            if goals and control in held and not behind:
                return
            time.sleep(0.02)
    raise Unavailable(f"the node at {own} has not caught up within {WAIT_S:g} s")


class Disk(msgspec.Struct, frozen=True):
    """What a node's data directory holds, in bytes and files."""

    log_bytes: int
    segments: int
    snapshot_bytes: int
    snapshots: int


def disk_of(directory: Path) -> Disk:
    """Looks at the data directory of a node; files may go while it looks."""
    segments, snapshots = sizes(directory / "log", ".wal"), sizes(directory / "snapshots", "")
    return Disk(sum(segments), len(segments), sum(snapshots), len(snapshots))


def sizes(directory: Path, suffix: str) -> list[int]:
    """The sizes of the files there are whose names end so."""
    found = []
    for path in sorted(directory.glob(f"*{suffix}")):
        try:
            found.append(path.stat().st_size)
        except FileNotFoundError:
            continue
    return found
