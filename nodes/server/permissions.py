"""Connects the permission checks to a node's sockets, key file and log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ...bus.node_sockets import NodeSockets
from ...clients.config.key_files import KeyFile
from ...protocols.placement.machine import PlacementTable
from ...protocols.plugin import CONTROL, Plugin
from ...protocols.users.rules import INITIAL_ADMIN, NODE, Rights, node_rights
from ..access.control import AccessControl
from ..engine.engine import Engine
from ..monitoring import logs


def enforce(
    engine: Engine,
    plugins: Sequence[Plugin],
    sockets: NodeSockets,
    keys: KeyFile | None,
    address_of: Callable[[bytes], str],
) -> AccessControl | None:
    """Make the engine check permissions, if the node has keys."""
    if keys is None:
        return None

    def trusted(key: str) -> Rights | None:
        node = sockets.access.node_of(key)
        if node is not None:
            return node_rights(node, _is_leaving(engine, node)) if node else NODE
        return INITIAL_ADMIN if key in keys.current.admins else None

    def is_leaving() -> bool:
        own = trusted(keys.current.own_public)
        return own is not None and not own.user.admin

    engine.access = access = AccessControl(
        engine, plugins, sockets.key_of, trusted, _log, address_of, is_leaving
    )
    sockets.access.is_user, sockets.access.is_current = access.is_user, access.is_current
    return access


def _is_leaving(engine: Engine, node: str) -> bool:
    table = engine.replicas[CONTROL].machines["placement"]
    assert isinstance(table, PlacementTable)
    return node in table.nodes and table.nodes[node].state == "leaving"


def _log(event: str, fields: dict[str, Any]) -> None:
    logs.audit(logs.warning if event == "denied" else logs.info, event, **fields)
