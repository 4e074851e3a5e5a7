"""Carries a core's frames over one event loop's sockets, and tells it of their connections."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import zmq

from ...bus.client_sockets import ClientSockets
from ...bus.liveness.failover import RESERVE_S
from ...protocols.session.messages import Locate
from ..core.core import Core
from ..core.sending.nodes import is_relayed_endpoint
from ..settings import Settings
from .clock import now

MESSAGES_PER_TURN = 256


class Owner(Protocol):
    """Its core may be replaced while the sockets stay open."""

    name: str
    settings: Settings
    core: Core | None
    context: zmq.Context[Any] | None

    def flush_soon(self) -> None: ...


class Connections:
    def __init__(
        self,
        owner: Owner,
        loop: asyncio.AbstractEventLoop,
        on_readable: Callable[[], None],
        on_refused: Callable[[str], None],
    ) -> None:
        assert owner.context is not None
        self._owner = owner
        self._connected: set[str] = set()
        self.sockets = ClientSockets(
            owner.context,
            loop,
            on_readable,
            owner.settings.keys,
            on_refused,
            self._on_disconnected,
            self._probe,
            self._on_connected,
            directory=self,
        )
        self.sockets.name = owner.name
        self.sockets.credentials.on_wrong_port = self._on_wrong_port
        self.sockets.on_unreachable = self._on_unreachable
        self.poll, self.close = self.sockets.poll, self.sockets.close
        self.secure, self.relay_of = self.sockets.secure, self.sockets.relay_of

    def receive(self, core: Core) -> None:
        sockets = self.sockets
        at = now()
        for endpoint, frame in sockets.receive(MESSAGES_PER_TURN):
            core.receive(endpoint, frame, at)
        while core.links.one_way:
            sockets.on_one_way(core.links.one_way.popitem()[0])
        if sockets.express.sockets:
            for endpoint, frame in sockets.receive_express(MESSAGES_PER_TURN):
                core.receive_express(endpoint, frame, at)
        if core.subscriptions.topics:
            for topic, frame in sockets.receive_published(MESSAGES_PER_TURN):
                core.receive_published(topic, frame, at)

    def send(self, core: Core) -> None:
        """Flush the core, and send its frames in one batch per node."""
        sockets = self.sockets
        sockets.in_turn = True
        core.links.bytes_moved = sockets.bytes_moved
        core.links.bytes_uploaded = sockets.bytes_uploaded
        try:
            outgoing: dict[str, list[bytes]] = {}
            for endpoint, frame in core.flush(now()):
                outgoing.setdefault(endpoint, []).append(frame)
            for endpoint, frames in outgoing.items():
                if endpoint not in self._connected:
                    self._connect(endpoint)
                sockets.send(endpoint, *frames)
            for endpoint, frame in core.express:
                sockets.send_express(endpoint, frame)
            if core.nodes.pruned:
                self._disconnect_forgotten(core)
            sockets.listen(core.nodes.publishers, core.subscriptions.topics)
        finally:
            sockets.in_turn = False

    def name_of(self, endpoint: str) -> str | None:
        core = self._owner.core
        return None if core is None else core.nodes.name_of(endpoint)

    def relays(self) -> Sequence[str]:
        core = self._owner.core
        return () if core is None else core.nodes.relays()

    def response_s(self) -> float:
        core = self._owner.core
        return 0.0 if core is None else core.nodes.response_s

    def time_left_s(self, endpoint: str) -> float:
        core = self._owner.core
        return math.inf if core is None else core.needs.time_left_s(endpoint, now())

    def transfer_left_s(self, endpoint: str) -> float:
        if (core := self._owner.core) is None:
            return math.inf
        session_s = math.inf if core.session is None else core.session.lost_at - now()
        least_s = min(core.timeout / 3, session_s - RESERVE_S)
        return max(self.time_left_s(endpoint) - RESERVE_S, least_s)

    def refresh(self) -> None:
        if (core := self._owner.core) is not None:
            core.probe()
            self._owner.flush_soon()

    def _connect(self, endpoint: str) -> None:
        try:
            if is_relayed_endpoint(endpoint):
                self.sockets.connect_relayed(endpoint)
            else:
                self.sockets.connect(endpoint)
        except ValueError:
            pass  # treated like an unreachable endpoint
        except zmq.ZMQError:
            return  # out of descriptors: retry with the next frame
        self._connected.add(endpoint)

    def _disconnect_forgotten(self, core: Core) -> None:
        core.nodes.pruned = False
        for endpoint in self._connected.difference(core.nodes.endpoints):
            self._connected.remove(endpoint)
            self.sockets.disconnect(endpoint)
            core.links.forget(endpoint)
            core.on_disconnected(endpoint)

    def _on_connected(self, endpoint: str) -> None:
        if (core := self._owner.core) is not None:
            core.on_connected(endpoint, now())
            self._owner.flush_soon()

    def _on_wrong_port(self, endpoint: str, text: str, is_certain: bool) -> None:
        if (core := self._owner.core) is not None:
            core.choice.on_wrong_port(endpoint, text, is_certain, now())
            self._owner.flush_soon()

    def _on_unreachable(self, endpoint: str) -> None:
        if (core := self._owner.core) is not None:
            core.choice.on_unreachable(endpoint, now())
            self._owner.flush_soon()

    def _on_disconnected(self, endpoint: str) -> None:
        self.sockets.express.close(endpoint)  # The way to the node may change.
        if (core := self._owner.core) is not None:
            core.on_disconnected(endpoint)
            self._owner.flush_soon()

    def _probe(self, endpoint: str) -> None:
        if (core := self._owner.core) is not None:
            core.query_node(endpoint, "session", [core.new_sequence()], [Locate()])
            self._owner.flush_soon()
