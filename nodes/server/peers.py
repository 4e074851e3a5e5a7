"""Keeps the peer sockets in step with cluster membership.

Settings give the first addresses. Group 0's configuration overrides them, and a node's own
introduction overrides both until the configuration changes. A node whose own address has changed
prefers its settings, because its peers may have moved with it. An IP address there may also be out
of date, so it alternates with the recorded one until either connects.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Protocol

from ...bus.zeromq.resolver import is_ip
from ...protocols.records import Configuration, Member, NodeId

RETRY_S = 3.0
"""The interval between calls to `PeerLinks.retry`."""


class Sockets(Protocol):
    """The part of `NodeSockets` used here."""

    def connect_peer(self, node: str, peers: str, publish: str) -> bool: ...
    def disconnect_peer(self, node: str) -> None: ...
    def peer_connection_age_s(self, node: str) -> float | None: ...


class PeerLinks:
    """Connects to the configured peers at once, and to other members as they join."""

    def __init__(self, sockets: Sockets, node: NodeId, configured: Sequence[Member]) -> None:
        self._sockets = sockets
        self._node = node
        self._configured = {m.node: (m.peer_endpoint, m.publish_endpoint) for m in configured}
        self.linked: dict[NodeId, tuple[str, str]] = {}
        self.unlinked: dict[NodeId, tuple[str, str]] = {}
        """Peers not connected for lack of file descriptors; retried every turn."""
        self._alternatives: dict[NodeId, tuple[str, str]] = {}
        self._removed: list[NodeId] = []
        """Former members stay linked while they run, so that they learn of their removal. One that
        returns later introduces itself."""
        self.isolated = False
        """It has peers, and none was connected at the last `retry`."""
        self._followed: Configuration | None = None
        self._link(self._configured)

    def follow(self, configuration: Configuration | None) -> None:
        """Call it when the configuration may have changed, and while some peers are `unlinked`."""
        if configuration is self._followed or configuration is None:
            if self.unlinked:
                self._link(self.unlinked | self.linked)
            return
        self._followed = configuration
        needed = {self._node, *(member.node for member in configuration.members)}
        self._removed = [node for node, _ in configuration.removed if node not in needed]
        configured = {n: at for n, at in self._configured.items() if n not in self._removed}
        wanted = dict(configured)
        for node in self._removed:
            if node in self.linked and self._sockets.peer_connection_age_s(node) is not None:
                wanted[node] = self.linked[node]
        for member in configuration.members:
            if member.peer_endpoint:
                wanted[member.node] = (member.peer_endpoint, member.publish_endpoint)
        self._alternatives = {}
        if wanted.get(self._node) != self._configured.get(self._node):
            for node, endpoints in configured.items():
                host = endpoints[0].partition("://")[2].rpartition(":")[0]
                if not host or wanted[node] == endpoints:
                    continue
                if not is_ip(host):
                    wanted[node] = endpoints
                elif self.linked.get(node) == wanted[node]:
                    self._alternatives[node] = endpoints
                else:
                    self._alternatives[node] = wanted[node]
                    wanted[node] = endpoints
        self._link(wanted)

    def retry(self) -> None:
        """Of the peers that are not connected, drop the removed ones, and try the other address of
        those that have two."""
        silent = [node for node in self.linked if self._sockets.peer_connection_age_s(node) is None]
        self.isolated = 0 < len(silent) == len(self.linked)
        wanted = self.unlinked | self.linked
        for node in silent:
            if node in self._removed:
                del wanted[node]
            elif node in self._alternatives:
                wanted[node] = self._alternatives[node]
                self._alternatives[node] = self.linked[node]
        self._link(wanted)

    def forget(self, nodes: Collection[NodeId]) -> None:
        """Drop these peers at once, because their keys were revoked."""
        wanted = self.unlinked | self.linked
        self._link({node: at for node, at in wanted.items() if node not in nodes})

    def on_introduction(self, member: Member) -> None:
        """Use the addresses from a member's introduction."""
        endpoints = (member.peer_endpoint, member.publish_endpoint)
        if all(endpoints):
            self._alternatives.pop(member.node, None)
            self._link({**self.unlinked, **self.linked, member.node: endpoints})

    def _link(self, wanted: dict[NodeId, tuple[str, str]]) -> None:
        for node in [node for node in self.linked if node not in wanted]:
            self._sockets.disconnect_peer(node)
            del self.linked[node]
        self.unlinked = {}
        for node, endpoints in wanted.items():
            if node != self._node and self.linked.get(node) != endpoints:
                if self._sockets.connect_peer(node, *endpoints):
                    self.linked[node] = endpoints
                else:
                    self.linked.pop(node, None)
                    self.unlinked[node] = endpoints
