"""Finds the settings that work now, but fail when the node loses its disk or gets remote peers."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from ...bus.connections.loop_socket import is_loopback
from ...bus.zeromq import resolver
from ...protocols.records import Member
from ..config.addresses import host_of, peer_address
from ..config.configuration import NodeConfiguration
from ..monitoring.reasons import Cause, Reason

SAFE_PEERS_MIN = 3
"""With fewer, two lost disks can leave all configured nodes empty, and they create a cluster."""


def risks(
    node: NodeConfiguration, members: Sequence[Member], dead: Container[str] = ()
) -> Iterator[Reason]:
    others = [member for member in members if member.node != node.name]
    is_local_cluster = node.parent_pipe is not None  # gets current peers at each start
    if is_local_cluster or len(others) == len(members):
        return
    if node.bootstrap_file is not None and node.may_bootstrap():
        step = f"delete {node.bootstrap_file}"
        yield _risk(node, "could create a second cluster, because its bootstrap file remains", step)
    local = [member.node for member in members if is_loopback(member.peer_endpoint)]
    if node.name in local and len(local) < len(members):
        message = f"{node.name} gives its peers a loopback address, which other hosts cannot reach"
        step = "restart it with its real address in --peers or, if it has none, in --advertise"
        yield Reason(Cause.SETTINGS, message, step)
    elif others := [member for member in others if member.node not in dead]:
        yield from _of_join(node, others) if node.join else _of_peers(node, members, others)


def _of_join(node: NodeConfiguration, others: Sequence[Member]) -> Iterator[Reason]:
    # Nodes may reach each other under another host than clients do.
    internal = [
        f"tcp://{host_of(member.peer_endpoint)}:{member.client_endpoint.rpartition(':')[2]}"
        for member in others
    ]
    if not _overlap(node.join, [*internal, *(member.client_endpoint for member in others)]):
        listed = ",".join(endpoint.removeprefix("tcp://") for endpoint in internal)
        step = f"add {listed} to its --join, and restart it"
        yield _risk(node, "may not come back, because its --join names no other member", step)


def _of_peers(
    node: NodeConfiguration, members: Sequence[Member], others: Sequence[Member]
) -> Iterator[Reason]:
    configured = {peer.name: peer.peer_endpoint for peer in node.peers}
    named = [member for member in members if member.node in configured]
    dangers = []
    if node.may_bootstrap() and _trusts_silence(node, len(named), len(members)):
        dangers.append("could create a second cluster")
    if not any(
        member in others and _overlap([configured[member.node]], [member.peer_endpoint])
        for member in named
    ):
        dangers.append("may not come back, because its --peers name no other member")
    if dangers:
        peers = ",".join(
            f"{m.node}={peer_address(m.client_endpoint, m.peer_endpoint, m.publish_endpoint)}"
            for m in members
        )
        step = f"restart it with the setting --peers {peers}"
        if node.bootstrap == "majority":
            step = f"remove its --bootstrap majority, and {step}"
        yield _risk(node, " or ".join(dangers), step)


def _trusts_silence(node: NodeConfiguration, named: int, members: int) -> bool:
    """Whether the node accepts silent peers, or has `named` too few of the `members`."""
    skips_peers = node.bootstrap == "majority" and len(node.peers) > 2
    is_few = named < SAFE_PEERS_MIN or 2 * named <= members
    return skips_peers or (is_few and named < members)


def _overlap(ours: Sequence[str], theirs: Sequence[str]) -> bool:
    """Whether they share an endpoint, as written or as resolved so far."""
    return bool(set(ours) & set(theirs) or _resolved(ours) & _resolved(theirs))


def _resolved(endpoints: Iterable[str]) -> set[str]:
    return {address for endpoint in endpoints for address in resolver.addresses(endpoint)}


def _risk(node: NodeConfiguration, danger: str, step: str) -> Reason:
    return Reason(Cause.SETTINGS, f"after a lost disk, {node.name} {danger}", step)
