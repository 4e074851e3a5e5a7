"""Finds the settings that a node does not follow, because its data directory says otherwise."""

from __future__ import annotations

from collections.abc import Iterator

from ..config.addresses import host_of, peer_address
from ..config.configuration import NodeConfiguration
from ..monitoring.reasons import Cause, Reason
from .peers import PeerLinks


def overrides(node: NodeConfiguration, peers: PeerLinks, external_store: bool) -> Iterator[Reason]:
    if node.initial_store and not external_store:
        yield Reason(
            Cause.OVERRIDDEN,
            f"{node.name} ignores --initial-store, because its cluster has the embedded store",
            "confirm that with --store embedded or COTERIE_STORE=embedded; only a new cluster can"
            " have another store",
        )
    yield from _of_joined(node, peers) if node.join else _of_peers(node, peers)


def _of_peers(node: NodeConfiguration, peers: PeerLinks) -> Iterator[Reason]:
    for peer in node.peers:
        used = peers.linked.get(peer.name)
        if used is not None and used != (peer.peer_endpoint, peer.publish_endpoint):
            given = peer_address(peer.client_endpoint, peer.peer_endpoint, peer.publish_endpoint)
            yield Reason(
                Cause.OVERRIDDEN,
                f"{node.name} ignores {peer.name}={given} in its --peers, because {peer.name} last"
                f" reported {' and '.join(used)}",
                f"give both nodes the same entry for {peer.name} in --peers, and restart the one"
                " that you changed",
            )


def _of_joined(node: NodeConfiguration, peers: PeerLinks) -> Iterator[Reason]:
    """Its `peers` come from the file that `--join` saved."""
    step = (
        f"restart {node.name} with --peers in place of --join, and list the current address of"
        " every member, including its own"
    )
    saved = next(peer.peer_endpoint for peer in node.peers if peer.name == node.name)
    given = f"tcp://{host_of(node.advertised_endpoint)}:{node.bind.peer.rpartition(':')[2]}"
    if given != saved:
        message = (
            f"{node.name} tells its peers {saved}, which it saved when it joined, although --bind"
            f" gives {given}"
        )
        yield Reason(Cause.OVERRIDDEN, message, "restart it with its new address in --advertise")
    if peers.isolated:
        message = f"{node.name} uses its saved members in place of --join, and reaches none of them"
        yield Reason(Cause.OVERRIDDEN, message, f"start them; or if they have moved, {step}")
