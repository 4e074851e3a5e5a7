"""Keeps the peer sockets in step with cluster membership.

Settings give the first addresses. Group 0's configuration overrides them, and a node's own
introduction overrides both until the configuration changes. A node whose own address has changed
keeps the host names in its settings, because its peers may have moved with it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from ...bus.parsing import is_ip
from ...protocols.records import Configuration, Member, NodeId

REMOVED_PEERS_MAX = 8
"""The most recently removed nodes stay connected so that they learn of their removal."""


class Sockets(Protocol):
    """The part of `NodeSockets` used here."""

    def connect_peer(self, node: str, peers: str, publish: str) -> bool: ...
    def disconnect_peer(self, node: str) -> None: ...


class PeerLinks:
    """Connects to the configured peers at once, and to other members as they join."""

    def __init__(self, sockets: Sockets, node: NodeId, configured: Sequence[Member]) -> None:
        self._sockets = sockets
        self._node = node
        self._configured = {m.node: (m.peer_endpoint, m.publish_endpoint) for m in configured}
        self._linked: dict[NodeId, tuple[str, str]] = {}
        self._unlinked: dict[NodeId, tuple[str, str]] = {}
        """Peers not connected for lack of file descriptors; retried every turn."""
        self._followed: Configuration | None = None
        self._link(self._configured)

    def follow(self, configuration: Configuration | None) -> None:
        """Called at the end of every turn with the configuration as it is now."""
        if configuration is self._followed or configuration is None:
            if self._unlinked:
                self._link(self._unlinked | self._linked)
            return
        self._followed = configuration
        wanted = dict(self._configured)
        removed = [node for node, _ in configuration.removed[-REMOVED_PEERS_MAX:]]
        wanted.update({node: self._linked[node] for node in removed if node in self._linked})
        for member in configuration.members:
            if member.peer_endpoint:
                wanted[member.node] = (member.peer_endpoint, member.publish_endpoint)
        if wanted.get(self._node) != self._configured.get(self._node):
            for node, endpoints in self._configured.items():
                host = endpoints[0].partition("://")[2].rpartition(":")[0]
                if host and not is_ip(host):
                    wanted[node] = endpoints
        self._link(wanted)

    def on_introduction(self, member: Member) -> None:
        """Use the addresses from a member's introduction."""
        endpoints = (member.peer_endpoint, member.publish_endpoint)
        if all(endpoints):
            self._link({**self._unlinked, **self._linked, member.node: endpoints})

    def _link(self, wanted: dict[NodeId, tuple[str, str]]) -> None:
        for node in [node for node in self._linked if node not in wanted]:
            self._sockets.disconnect_peer(node)
            del self._linked[node]
        self._unlinked = {}
        for node, endpoints in wanted.items():
            if node != self._node and self._linked.get(node) != endpoints:
                if self._sockets.connect_peer(node, *endpoints):
                    self._linked[node] = endpoints
                else:
                    self._linked.pop(node, None)
                    self._unlinked[node] = endpoints
