"""Refuses the addition of a node with a wrong key."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ..errors import Code
from ..plugin import Failure
from ..records import NodeId
from .machine import Node, PlacementTable
from .messages import NODES_MAX, AddMember

KEY_LENGTH = 40


def dead_in_the_way(
    table: PlacementTable, addition: AddMember, long_silent: Collection[NodeId]
) -> Node | None:
    """A dead member that has the new node's address, or the oldest one if the table is full.

    The `long_silent` give up their address too, because the new node may be the spare that their
    repair needs. Those with a share keep their place, because their zone may only be cut off.
    """
    if addition.node in table.nodes:
        return None
    dead = [row for node, row in table.nodes.items() if node in table.dead or node in long_silent]
    dead.sort(key=lambda row: (row.node not in table.dead, row.added))
    at_address = [row for row in dead if row.peer_endpoint == addition.peer_endpoint]
    unplaced = [row for row in dead if row.node not in table.placeable()]
    return next(iter(at_address or (unplaced if len(table.nodes) >= NODES_MAX else ())), None)


def check_key(addition: AddMember, keys: Mapping[NodeId, str]) -> Failure | None:
    """`keys` has each node's public key, if it has one."""
    node, key = addition.node, addition.key
    if len(key) > KEY_LENGTH:
        return Failure(Code.MALFORMED, f"a public key has {KEY_LENGTH} characters")
    if not key:
        return None
    if keys.get(node) not in (None, "", key):
        text = f"{node} has another key; to replace it, remove the node and add it again"
        return Failure(Code.SETTINGS_DIFFER, text, (node,))
    for other, used in keys.items():
        if used == key and other != node:
            text = f"{other} has that key already; create one with 'coterie keys add'"
            return Failure(Code.SETTINGS_DIFFER, text, (other,))
    return None
