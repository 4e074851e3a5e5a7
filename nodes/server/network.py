"""Binds a node's ports, and connects them to its engine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from typing import cast

from ...bus.node_sockets import NodeSockets
from ...bus.zeromq import descriptors
from ...bus.zeromq.options import RawContext
from ...protocols.common.load import with_values
from ...protocols.session.plugin import SessionPlugin
from ..access.control import AccessControl
from ..descriptors import freed_by, with_descriptors
from ..engine.assembly import attach_client_names, attach_output
from ..memory.buffers import Buffers
from ..memory.shares import CONNECTION_BYTES
from ..monitoring import logs
from ..monitoring.clients import ClientTracker
from ..monitoring.counters import Counters
from ..ports import http_socket
from ..system import monotonic_s
from .loading import LoadedNode
from .permissions import enforce
from .queue_census import attach_census
from .receiver import Receiver
from .sender import Sender


class Network:
    """The sockets of one node, and the way of frames between them and the engine.

    `schedule` asks for a turn. Close `sockets` before `held`.
    """

    def __init__(
        self,
        node: LoadedNode,
        context: RawContext,
        loop: asyncio.AbstractEventLoop,
        buffers: Buffers,
        counters: Counters,
        schedule: Callable[[], None],
        held: ExitStack,
    ) -> None:
        configuration, allowances = node.configuration, buffers.allowances
        self._engine = node.engine
        self._schedule = schedule
        with ExitStack() as undo:
            self.sockets = sockets = NodeSockets(
                context,
                loop,
                schedule,
                name=configuration.name,
                clients=configuration.bind.client,
                peers=configuration.bind.peer,
                publish=configuration.bind.publish,
                insecure=configuration.insecure,
                keys=configuration.keys,
                on_peer_lost=self._on_peer_lost,
                unsent=allowances.unsent_output,
                published=allowances.publications,
            )
            undo.callback(sockets.close)
            buffers.connections.count(
                lambda: CONNECTION_BYTES * sum(sockets.connections().values())
            )
            sockets.connection_limit.on_change = self._on_connection_limit
            held.enter_context(freed_by(sockets.connection_limit.enforce))
            self.http = with_descriptors(http_socket, configuration)
            if self.http is not None:
                undo.callback(self.http.close)
            self.access, clients = _identify_clients(node, sockets)
            undo.pop_all()
        self.census = census = attach_census(node.plugins, monotonic_s)
        sessions = cast(SessionPlugin, node.engine.called(SessionPlugin.name))
        sessions.connected = clients.rows
        sessions.when_counted = lambda respond: census.when_counted(respond, schedule)
        node.engine.is_open = sockets.is_open
        attach_output(node.plugins, sockets.can_send)
        self.receiver = Receiver(
            node.codec,
            sockets,
            counters,
            monotonic_s,
            allowance=allowances.requests,
            deaf=configuration.deaf,
            on_request=clients.record,
            hears_claims=lambda: node.raft.keys.trusted.hears_claims,
        )
        self.sender = Sender(
            node.codec,
            sockets,
            counters,
            monotonic_s,
            self.receiver.requests.charge,
            paced=with_values(node.plugins),
            waiting=allowances.waiting_output,
            unsent=allowances.unsent_output,
        )

    def _on_peer_lost(self, node: str) -> None:
        self._engine.log.on_disconnected(node)
        self._schedule()

    def _on_connection_limit(self, full: bool) -> None:
        if full:
            logs.log(
                logs.warning,
                "refusing connections",
                reason="too few file descriptors are free; "
                "find the program that leaks clients, or raise the limit of open files",
                limit=descriptors.limit(),
                connections=sum(self.sockets.connections().values()),
            )
        else:
            logs.log(logs.info, "accepting connections")


def _identify_clients(
    node: LoadedNode, sockets: NodeSockets
) -> tuple[AccessControl | None, ClientTracker]:
    """The two need each other: the audit log shows addresses, and the tracker shows users."""
    engine, plugins, keys = node.engine, node.plugins, node.configuration.keys
    access = enforce(engine, plugins, sockets, keys, lambda route: clients.address_of(route))
    identify = access.identify if access else lambda _, client: (client, None)
    on_connection = access.on_connection if access else lambda _: None
    clients: ClientTracker = ClientTracker(sockets, monotonic_s, identify, on_connection)
    attach_client_names(plugins, lambda client: clients.describe(engine.route_of(client)))
    return access, clients
