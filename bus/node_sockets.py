"""A node's sockets.

    clients  ROUTER  bound      requests in, responses and notifications out
    peers    ROUTER  bound      peer frames in
    publish  XPUB    bound      invalidations out
    per peer DEALER  connected  peer frames out
    per peer DEALER  connected  peer frames that bypass the first one's bulk, while its link is full
    per peer SUB     connected  that peer's publications in
    per peer DEALER  connected  relayed clients' frames, in and out, once there are any (`relay/`)

Each role has its own socket and limits. A frame that cannot be sent at once is dropped and counted:
Raft tolerates loss and clients retry. Raft's vote guard relies on that: no frame from before a
peer's restart may reach the new process.

A peer DEALER's routing id names the node it is meant for. A stale DNS record can lead to another
member, which must not count a vote that was granted to someone else.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

import zmq

from .bundle import bundle
from .connections.loop_socket import (
    LoopSocket,
    NotLoopback,
    SendOnly,
    SocketSet,
    is_loopback,
    messages,
)
from .connections.reconnect import Connector, Listener, out_of_descriptors
from .connections.route_table import RouteTable
from .frame import CLIENT_FRAME_BYTES, PEER_FRAME_BYTES
from .limits.allowance import Allowance
from .limits.connection_limit import ConnectionLimit
from .limits.message_limit import LimitChecks, MessageLimit
from .limits.publish_limit import PublishLimit
from .limits.send_limit import SendLimit
from .liveness.incoming_peers import RECIPIENT, IncomingPeers, new_route, route_to
from .liveness.peer_link import PEER_RETRY_MAX_S, Acknowledger, ExpressLink, PeerLink
from .relay.forwarding import QUEUED_MESSAGES, Forwarder
from .relay.messages import HELLO, LINK_ROUTE_END
from .relay.relayed import RelayedClients
from .routes import SUFFIX_BYTES, name_of, suffix_for
from .security.authenticator import CLIENTS, NODES, PUBLISH, Authenticator, Members
from .security.credentials import Credentials
from .security.keys import KEY_LENGTH, Keys, KeySource
from .timers import monotonic
from .traffic import Traffic
from .zeromq.descriptors import FOR_CLIENTS, FOR_PEERS
from .zeromq.options import CLIENT_IDLE_S, RawContext, RawSocket, new_socket

IO_THREADS = 2
"""Peer frames get their own ZeroMQ thread. Otherwise heartbeats would wait behind a publication to
a thousand clients, or behind their handshakes."""

PEER_QUEUE_MESSAGES = 128

RELAYING_S = 0.25
"""How long a node counts as a relay after it has forwarded a request."""

SUBSCRIPTION_BYTES = 1024
"""A longer subscription disconnects its sender."""

SUBSCRIBER_BYTES = 1024 * 1024
"""The `MessageLimit` of all subscriptions of one connection."""


class NodeSockets(SocketSet):
    """All sockets of one node, drained by its turns: `receive_peers` first, then the others."""

    def __init__(
        self,
        context: RawContext,
        loop: asyncio.AbstractEventLoop,
        on_readable: Callable[[], None],
        *,
        clients: str,
        peers: str,
        publish: str,
        name: str = "",
        insecure: bool = False,
        keys: KeySource | None = None,
        on_peer_lost: Callable[[str], None] = lambda node: None,
        unsent: Allowance | None = None,
        published: Allowance | None = None,
    ) -> None:
        """Bind the three endpoints (`tcp://host:port`, port `*` for any free one). `on_peer_lost`
        is called when a connection to a peer ends or fails. `unsent` bounds what waits for clients
        that do not read, and `published` what waits for such subscribers.

        Raises `BindFailed` (`NotLoopback` without `keys` or `insecure`); then nothing is bound.
        """
        super().__init__(context, loop, on_readable, Credentials(context, keys, reload=False))
        for endpoint in (clients, peers, publish):
            if keys is None and not insecure and not is_loopback(endpoint):
                raise NotLoopback(endpoint)
        self._peers: dict[str, PeerLink] = {}
        self._on_peer_lost = on_peer_lost
        self._forwarded_at = -math.inf
        self._clients_traffic, self._peers_traffic = Traffic(), Traffic()
        self._published_traffic = Traffic()
        self._send_limit = SendLimit(
            self.counters,
            self._send_direct,
            lambda route: self._clients.disconnect(route),
            allowance=unsent,
        )
        self._forwarder = Forwarder(context, self, self.send_client, unsent)
        self._on_opened: Callable[[bytes, str], None] = lambda *_: None
        self._on_closed: Callable[[bytes], None] = lambda _: None
        self._peer_thread = int(context.get(zmq.IO_THREADS)) - 1
        router = partial(LoopSocket, self, prefixed=True)
        publisher = partial(SendOnly, self, cause="subscriptions")
        self._keys = keys
        self._name = name
        self._own_route = route_to(name) if name else b""
        self._routing_id = slice(None if keys is None else -KEY_LENGTH)
        """The part of a route before its key."""
        self.access = Authenticator(context, loop, keys)
        self._limits: list[MessageLimit] = []
        self.limit_checks = LimitChecks(loop, self._limits)
        self._acknowledger = Acknowledger(loop, lambda *ack: self._peer_router.send_to(*ack))
        self.connection_limit = ConnectionLimit(self)
        bound: list[Listener] = []
        self._listeners = bound
        try:
            for kind, endpoint, queue, limit, wrap, domain in (
                (zmq.ROUTER, clients, 1000, CLIENT_FRAME_BYTES, router, CLIENTS),
                (zmq.ROUTER, peers, QUEUED_MESSAGES, PEER_FRAME_BYTES, router, NODES),
                (zmq.XPUB, publish, 10_000, SUBSCRIPTION_BYTES, publisher, PUBLISH),
            ):
                create = partial(self._listening_socket, kind, endpoint, queue, limit, domain)
                bound.append(Listener(self, endpoint, create, wrap))
        except BaseException:
            self.close()
            raise
        self.clients_endpoint, self.peers_endpoint, self.publish_endpoint = (
            listener.endpoint for listener in bound
        )
        self._client_router, self._peer_router, self._publisher = (
            listener.socket for listener in bound
        )
        for listener, kept in zip(bound, (FOR_CLIENTS, FOR_PEERS, FOR_CLIENTS), strict=True):
            self.connection_limit.guard(listener, kept)
        self._client_router.authenticated = self._peer_router.authenticated = keys is not None
        self._incoming = IncomingPeers(self._peer_router, self._routing_id)
        self._clients = RouteTable(bound[0], self._on_client_opened, self._on_client_closed)
        self._relayed = RelayedClients(
            lambda link, message: self._peer_router.send_to(link[self._routing_id], message),
            self._incoming,
            self.counters,
            lambda *client: self._on_opened(*client),
            lambda route: self._on_closed(route),
            unsent,
        )
        self._publish_limit = PublishLimit(self, self._publisher, published)
        self._limits += (
            MessageLimit(self, self._client_router, CLIENT_FRAME_BYTES),
            MessageLimit(self, self._peer_router, PEER_FRAME_BYTES),
            MessageLimit(self, self._publisher, SUBSCRIBER_BYTES),
        )

    def key_of(self, route: bytes) -> str:
        """The authenticated public key of a route's client, or "" on a node without keys."""
        return "" if self._keys is None else route[-KEY_LENGTH:].decode()

    def trust(self, members: Members) -> None:
        """Admit these keys as nodes, and close the connections of those that no longer are."""
        if self._keys is None:
            return
        before, self.access.members = self.access.members, members
        if before is None:
            return
        had_cluster_key = before.shared or before.awaits_list or before.hears_claims
        valid = {*before.names, *(self._keys.current.cluster if had_cluster_key else ())}
        if revoked := {key for key in valid if self.access.node_of(key) is None}:
            self._disconnect(revoked)

    def _disconnect(self, revoked: set[str]) -> None:
        """libzmq checks a key only in the handshake, and shows it only with a message. So a
        connection that has sent none is closed too."""
        tables = (self._clients.descriptors, self._incoming.descriptors, dict[bytes, int])
        for listener, routes in zip(self._listeners, tables, strict=True):
            monitor = listener.socket.monitor
            monitor.update()
            kept = {one for route, one in routes().items() if self.key_of(route) not in revoked}
            for descriptor, number in list(monitor.connections().items()):
                if descriptor not in kept:
                    monitor.disconnect(descriptor, number)

    def is_from(self, route: bytes, node: str) -> bool:
        """Whether a peer's connection may send the frames of `node`. If not, it is closed: a node
        that still uses the cluster key then connects with its own."""
        if self._keys is None or self.access.may_act_as(self.key_of(route), node):
            return True
        self._incoming.disconnect(route)
        return False

    def track_clients(
        self, on_opened: Callable[[bytes, str], None], on_closed: Callable[[bytes], None]
    ) -> None:
        """Report each client's route and IP address before its first frame, and its route again
        when it has closed."""
        self._on_opened, self._on_closed = on_opened, on_closed

    def is_open(self, route: bytes) -> bool:
        """Whether the client's own connection is open, be it to this node or to a relay."""
        return self._clients.is_open(route) or self._relayed.is_open(route)

    def client_name(self, route: bytes) -> str:
        return name_of(route[self._routing_id])

    def _on_client_opened(self, route: bytes, descriptor: int, address: str) -> None:
        self._relayed.forget(route)  # libzmq has reconnected, and a balancer chose this node
        self._send_limit.on_route(route, descriptor)
        self._on_opened(route, address)

    def _on_client_closed(self, route: bytes) -> None:
        self._forwarder.on_client_closed(route)
        self._on_closed(route)

    def reload_keys(self) -> Keys | None:
        """Apply the key file and return its keys if they changed. Raises `KeyFileError`."""
        if self._keys is None:
            return None
        old = self._keys.current
        self._keys.reload()
        new = self._keys.current
        # A socket's key is fixed when it is bound, and keys are checked only in the handshake.
        if new.secret != old.secret or set(old.cluster) - set(new.cluster):
            for listener in self._listeners:
                listener.restart()
        elif set(old.admins) - set(new.admins):
            self._listeners[0].restart()
        return None if new == old else new

    def _listening_socket(
        self, kind: int, endpoint: str, queue: int, limit: int, domain: bytes
    ) -> RawSocket:
        idle_s = 1 if domain == NODES else CLIENT_IDLE_S
        raw = new_socket(
            self._context, kind, endpoint, max_bytes=limit, send_queue=queue, idle_s=idle_s
        )
        self._set_thread(raw, peer_frames=domain == NODES)
        self.access.secure(raw, domain)
        if kind == zmq.ROUTER:
            raw.set(zmq.ROUTER_MANDATORY, 1)
        else:
            # Any use of an XPUB, even closing it, moves its input to an unlimited list. A limit
            # here would only allow stuck connections (see `monitor.py`).
            raw.set(zmq.RCVHWM, 0)
        return raw

    def _set_thread(self, raw: RawSocket, *, peer_frames: bool) -> None:
        raw.set(zmq.AFFINITY, 1 << (self._peer_thread if peer_frames else 0))

    def receive_peers(self, limit: int) -> list[tuple[bytes, bytes]]:
        """Up to `limit` (route, frame) from peers. Check the envelope's sender with `is_from`."""
        self._announced = False
        received = self._peer_router.receive(limit)
        if received:
            self._peers_traffic.received(received)
            self._acknowledger.on_received([route[self._routing_id] for route, _ in received])
        frames = []
        for route, frame in received:
            if route.startswith(RECIPIENT) and not route.startswith(self._own_route):
                self.counters["wrong_node"] += 1
            elif not route[self._routing_id].endswith(LINK_ROUTE_END):
                frames.append((route, frame))
            elif self._keys is None or self.access.node_of(self.key_of(route)) is not None:
                self._relayed.receive(route, frame)
            else:  # it was queued before the key was revoked
                self.counters["wrong_key"] += 1
        return frames

    def receive_clients(self, limit: int) -> list[tuple[bytes, bytes]]:
        """Up to `limit` (route, frame) from clients, after the relayed ones that `receive_peers`
        found. Responses go to the route, see `send_client`."""
        self._announced = False
        received = self._client_router.receive(limit)
        if self._relayed.requests:
            received, self._relayed.requests = self._relayed.requests + received, []
        if not received:
            return received
        self._clients_traffic.received(received)
        requests = []
        for route, frame in received:
            suffix = route[self._routing_id][-SUFFIX_BYTES:]
            if suffix in self._forwarder.links:
                self._forwarder.forward(suffix, route, frame)
                self._forwarded_at = monotonic()
            elif frame != HELLO:
                requests.append((route, frame))
            elif suffix == suffix_for(self._name):
                self.send_client(route, HELLO)
        return requests

    def pause_clients(self, seconds: float) -> None:
        """Read no requests for this long, unless some are being relayed."""
        if monotonic() >= self._forwarded_at + RELAYING_S:
            self._client_router.pause(seconds)

    def receive_published(self, limit: int) -> list[tuple[str, bytes, bytes]]:
        """Up to `limit` (node, topic, frame) published by peers, from all of them in turn."""
        self._announced = False
        frames: list[tuple[str, bytes, bytes]] = []
        for node in list(self._peers):
            subscriber = self._peers[node].subscriber
            if not (subscriber.readable or subscriber.needs_poll):
                continue
            received = subscriber.receive(limit - len(frames))
            if received:
                self._peers[node] = self._peers.pop(node)  # the next call begins with another
                self._published_traffic.received(received)
                frames.extend((node, topic, frame) for topic, frame in received)
            if len(frames) >= limit:
                break
        return frames

    def send_peer(self, node: str, *frames: bytes) -> bool:
        """Send to a connected peer; False if dropped (not reachable now, queue full, unknown)."""
        link = self._peers.get(node)
        if link is None:
            self.counters["send_unreachable"] += 1
            return False
        if not link.send(frames):
            return False
        for frame in frames:
            self._peers_traffic.sent(frame)
        return True

    def send_express(self, node: str, *frames: bytes) -> bool:
        """As `send_peer`, but on a second connection once that is open."""
        link = self._peers.get(node)
        if link is None or link.age_s() is None or not link.express.send(frames):
            return self.send_peer(node, *frames)
        for frame in frames:
            self._peers_traffic.sent(frame)
        return True

    def peer_connection_age_s(self, node: str) -> float | None:
        """How long the connection to a peer has been open, or None if there is none."""
        link = self._peers.get(node)
        return None if link is None else link.age_s()

    def oldest_connection_age_s(self, node: str) -> float | None:
        """As `peer_connection_age_s`, but the peer's connection to us counts too."""
        ages_s = self._incoming.ages_s(node)
        if (outgoing_s := self.peer_connection_age_s(node)) is not None:
            ages_s.append(outgoing_s)
        return max(ages_s, default=None)

    def send_client(self, route: bytes, *frames: bytes) -> bool:
        """Returns False if the client is gone or not reading. Nothing is buffered: the client
        retries and gets the stored response."""
        send = self._relayed.send if route in self._relayed.links else self._send_limit.send
        for part in frames if len(frames) == 1 else map(bundle, messages(frames)):
            if not send(route, part):
                return False
        for frame in frames:
            self._clients_traffic.sent(frame)
        return True

    def can_send(self, route: bytes | None = None, size: float = math.inf) -> bool:
        """Whether a large frame should be sent now, to this client or to any."""
        relayed = self._relayed
        if route is None:
            return self._send_limit.can_send() and relayed.send_limit.can_send()
        if route in relayed.links:
            return relayed.send_limit.can_send(relayed.links[route], size)
        return self._send_limit.can_send(route, size)

    def _send_direct(self, route: bytes, part: bytes) -> bool:
        return self._client_router.send_to(route[self._routing_id], part)

    def publish(self, topic: bytes, frame: bytes) -> bool:
        """Publish to subscribers of a prefix of `topic`. Slow ones silently miss the frame."""
        if not self._publisher.send_to(topic, frame):
            return False
        self._published_traffic.sent(frame)
        self._publish_limit.on_published(len(frame))
        return True

    def connections(self) -> dict[str, int]:
        """The number of incoming connections by role."""
        counts = (len(listener.socket.monitor.connections()) for listener in self._listeners)
        return dict(zip(("clients", "peers", "publish"), counts, strict=True))

    def traffic(self) -> dict[str, dict[str, int]]:
        """Traffic counters by role."""
        return {
            "clients": self._clients_traffic.status(),
            "peers": self._peers_traffic.status(),
            "publish": self._published_traffic.status(),
        }

    def connect_peer(self, node: str, peers: str, publish: str) -> bool:
        """Connect to a peer, replacing any earlier connection. An invalid endpoint acts as an
        unreachable one. Returns False when out of file descriptors; retry later."""
        self.disconnect_peer(node)
        connectors: list[Connector] = []
        try:
            for kind, endpoint, queue, wrap in (
                (
                    zmq.DEALER,
                    peers,
                    PEER_QUEUE_MESSAGES,
                    partial(SendOnly, self, cause="unsolicited"),
                ),
                (zmq.SUB, publish, 10_000, partial(LoopSocket, self, prefixed=True)),
            ):
                create = partial(self._peer_socket, node, kind, endpoint, queue)
                watch = partial(self._on_peer_attempt, node) if kind == zmq.DEALER else None
                connectors.append(Connector(self, endpoint, create, wrap, PEER_RETRY_MAX_S, watch))
        except zmq.ZMQError as error:
            for connector in connectors:
                connector.socket.close()
            exhausted = out_of_descriptors(error)
            self.counters["no_descriptor" if exhausted else "no_endpoint"] += 1
            return not exhausted
        dealer, subscriber = connectors
        create = partial(self._peer_socket, node, zmq.DEALER, peers, PEER_QUEUE_MESSAGES)
        self._peers[node] = PeerLink(self, dealer, subscriber, ExpressLink(self, peers, create))
        self._forwarder.add_member(node, peers, self._clients)
        return True

    def _on_peer_attempt(self, node: str, _endpoint: str, connected: bool) -> None:
        if connected:
            self._peers[node].express.open()
        else:
            self._peers[node].express.close()
            self._on_peer_lost(node)

    def _peer_socket(self, node: str, kind: int, endpoint: str, queue: int) -> RawSocket:
        raw = new_socket(
            self._context, kind, endpoint,
            max_bytes=PEER_FRAME_BYTES, send_queue=queue, receive_queue=queue,
        )  # fmt: skip
        self._set_thread(raw, peer_frames=kind == zmq.DEALER)
        if kind == zmq.SUB:
            raw.set(zmq.SUBSCRIBE, b"")
        else:
            raw.set(zmq.ROUTING_ID, new_route(self._name, node))
        return raw

    def disconnect_peer(self, node: str) -> None:
        """Close the connections to a peer and drop what was queued for it. Idempotent."""
        if link := self._peers.pop(node, None):
            link.close()
            for endpoint in link.endpoints:
                self.credentials.reset(endpoint)
            self._forwarder.remove_member(node)

    def close(self) -> None:
        for node in list(self._peers):
            self.disconnect_peer(node)
        self._forwarder.close()
        self._acknowledger.close()
        self.limit_checks.close()
        self.connection_limit.close()
        super().close()
        self.access.close()
