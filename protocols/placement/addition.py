"""Refuses the addition of a node with a wrong key."""

from __future__ import annotations

from collections.abc import Mapping

from ..errors import Code
from ..plugin import Failure
from ..records import NodeId
from .messages import AddMember

KEY_LENGTH = 40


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
