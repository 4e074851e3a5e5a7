"""Sends requests straight to nodes, without a client or a session, and finds leaders."""

from __future__ import annotations

import contextlib
import json
import math
import random
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from socket import create_connection
from typing import Any

import zmq

from ...bus.bundle import unbundle
from ...bus.codec import Codec, MessageTypes, ResponseFrame
from ...bus.connections.reconnect import RETRY_MIN_S
from ...bus.frame import PEER_FRAME_BYTES, Kind, Malformed, VersionMismatch
from ...bus.routes import suffix_for
from ...bus.security.credentials import Credentials
from ...bus.security.keys import KeyFileError
from ...bus.timers import monotonic
from ...bus.zeromq import resolver
from ...bus.zeromq.descriptors import new_context
from ...bus.zeromq.monitor import (
    HANDSHAKE_FAILED,
    HandshakeFailure,
    close_events,
    is_handshake_failure,
    open_events,
    read_event,
)
from ...bus.zeromq.options import HANDSHAKE_S, connect, new_socket
from ...clients.config.key_files import KeyPath, find
from ...clients.core.locating.choice import WAIT_S, Votes
from ...clients.errors import PermissionDenied, Unavailable
from ...protocols.errors import Code
from ...protocols.placement import messages as placement
from ...protocols.plugin import CONTROL, Failure, GroupId, Operation, Query, Result
from ...protocols.session import messages as session
from ...protocols.session.messages import Described, ListSessions, Locate, Located, SessionList
from ...protocols.users import messages as users
from .report import Report, decode
from .ways import ROUTE_KIND, Ways

MESSAGES = {
    "session": session.MESSAGES,
    "placement": placement.MESSAGES,
    users.PLUGIN: users.MESSAGES,
}
_PLUGINS = {kind: plugin for plugin, kinds in MESSAGES.items() for kind in kinds}

ROUND_S = 0.25
"""How long to wait for live nodes when others may be dead."""

PAUSE_MS = 10
"""Pause between polling rounds."""

RESOLVE_S = 6.0
"""How long the first request waits for DNS. glibc tries its second server after 5 s."""

CONNECT_S = 1.5
"""Time for a handshake and the first response, which take five round trips with keys."""

SILENT_S = 10.0
"""A node that let `CONNECT_S` pass is not given that much again for this long."""

_EVENTS = (
    HANDSHAKE_FAILED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_CONNECTED | zmq.EVENT_DISCONNECTED
)


class NodeProbe:
    """Blocking connections to some nodes. A context manager; not thread-safe."""

    def __init__(self, keys: KeyPath | None = None) -> None:
        """`keys` is as for `Client`."""
        self._key_file = key_file = find(keys)
        self._context: zmq.Context[Any] = new_context()
        self._credentials = Credentials(self._context, key_file)
        self._ways = Ways(self._context, self._credentials.secure)
        self.relay_of = self._ways.relay_of
        self._credentials.on_wrong_port = self._on_wrong_port
        self.wrong_ports: dict[str, str] = {}
        """The error text for each endpoint that seems not to be a node's client port."""
        self._cluster = 0
        """Set by `choose_cluster`. The responses of other clusters count as failures."""
        self._accepted = False
        self._failures: dict[str, zmq.Socket[Any]] = {}
        """By endpoint, the socket that reports connections and failed handshakes."""
        self._first_response_by: dict[str, float] = {}
        """For nodes that accepted a connection and have not responded on it."""
        self._round_trip_s: dict[str, float] = {}
        self._retry_at: dict[str, float] = {}
        self._sockets: dict[str, zmq.Socket[Any]] = {}
        self._created: dict[str, float] = {}
        self._codec = Codec({plugin: _message_types(kinds) for plugin, kinds in MESSAGES.items()})
        self._client = random.SystemRandom().getrandbits(63) | 1
        self._sequence = 0
        self._connected: set[str] = set()
        self._in_handshake: set[str] = set()
        self._members: list[str] = []
        """The client endpoints in the last member list."""
        self.slow: set[str] = set()
        """The endpoints that let the last request time out on an open connection."""
        self.silent: list[str] = []
        """The endpoints that let the last request time out."""
        self.mismatches: dict[str, str] = {}
        """The endpoints whose last response had another wire version, and the difference."""

    def __enter__(self) -> NodeProbe:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def cluster_keys(self) -> Sequence[str]:
        """The cluster keys that the key file trusts now. Connections keep the ones they had."""
        if self._key_file is None:
            return ()
        with contextlib.suppress(KeyFileError):
            self._key_file.reload(serving=False)
        return self._key_file.current.cluster

    def is_denied(self) -> bool:
        """Whether a node that is current with group 0 keeps refusing the key."""
        return self._credentials.is_denied()

    def close(self) -> None:
        """Close all connections. Idempotent."""
        for endpoint in list(self._sockets):
            self._drop(endpoint)
        self._ways.close()
        self._credentials.close()
        self._context.term()

    def request(
        self,
        endpoints: Iterable[str],
        query: Query | Operation,
        *,
        timeout_s: float = ROUND_S,
        group: GroupId = CONTROL,
        cluster: int = 0,
        enough: Callable[[dict[str, Result]], bool] | None = None,
        until: float = math.inf,
    ) -> dict[str, Result]:
        """Send `query` to every endpoint and return the responses (failures too) by endpoint.

        `timeout_s` is for a local network; a new connection and a distant node get more. `enough`
        ends the wait early, so that a dead or paused node costs no time. So does the monotonic time
        `until`. Raises `PermissionDenied` if a node refuses the keys and none has accepted them.
        """
        self._sequence += 1
        self.slow, self.silent = set(), []
        plugin = _PLUGINS[type(query)]
        frame = self._codec.encode_request(
            plugin, cluster, self._client, 0, group, self._sequence, 0, [self._sequence], [query]
        )[0]
        waiting = dict.fromkeys(endpoints, zmq.POLLOUT)  # a socket may still be connecting
        targets, refusals = list(waiting), self._credentials.refusals
        responses: dict[str, Result] = {}
        self._ways.on_request(targets)
        while self._ways.outdated:
            self._drop(self._ways.outdated.pop())
        if self._sequence == 1:
            resolver.wait_for_any(targets, monotonic() + RESOLVE_S)
        deadline = monotonic() + timeout_s
        sent_at: dict[str, float] = {}
        while waiting and monotonic() <= (last := min(self._extend(deadline, waiting), until)):
            for endpoint, socket in self._poll(waiting, last):
                if socket is self._failures.get(endpoint):
                    failed = self._on_event(endpoint)
                    refused = endpoint in refusals and not self._ways.can_relay(endpoint)
                    if failed and (refused or waiting[endpoint] == zmq.POLLIN):
                        del waiting[endpoint]
                elif socket not in self._sockets.values():
                    self._use_relay(endpoint, socket)
                elif waiting[endpoint] == zmq.POLLOUT:
                    self._send(socket, frame)
                    waiting[endpoint], sent_at[endpoint] = zmq.POLLIN, monotonic()
                    self._ways.end_search(endpoint)
                    if endpoint not in self._round_trip_s:  # the handshake shows that it runs
                        self._first_response_by[endpoint] = sent_at[endpoint] + CONNECT_S
                elif not self._receive(socket, endpoint, responses):
                    self._drop(endpoint)
                    waiting[endpoint] = zmq.POLLOUT
                else:
                    if socket.get(zmq.RCVMORE):  # no node sends this, and reading on can abort
                        self._drop(endpoint)
                    if endpoint in responses:
                        self._on_response(endpoint, monotonic() - sent_at[endpoint])
                    if endpoint in responses or endpoint not in self._sockets:
                        del waiting[endpoint]
                    if enough is not None and enough(responses):
                        return responses
        self.slow, self.silent = self._connected.intersection(waiting), list(waiting)
        for endpoint in waiting:
            connected = endpoint in self._first_response_by and endpoint in self._sockets
            if connected and waiting[endpoint] == zmq.POLLOUT and not self._overdue(endpoint):
                continue  # its handshake may end in time for the next request
            self._drop(endpoint)  # discards a late response and a pending reconnect
            if waiting[endpoint] == zmq.POLLOUT and (tried := resolver.addresses(endpoint)):
                resolver.demote(endpoint, tried[0])
        if not self._accepted and (causes := [refusals[e] for e in targets if e in refusals]):
            raise PermissionDenied(causes[0])
        return responses

    def locate(self, endpoints: Sequence[str], timeout_s: float) -> dict[str, Located]:
        """Ask these nodes for the members. If all are silent, ask the members last heard of."""
        responses: dict[str, Located] = {}
        for targets in (endpoints, [e for e in self._members if e not in endpoints]):
            if targets and not responses:
                responses = located(
                    self.request(targets, Locate(), timeout_s=timeout_s, enough=members_known)
                )
        former = self._members
        for response in responses.values():
            if response.leader:
                self._members = [m.client_endpoint for m in response.members if m.client_endpoint]
        for endpoint in former:
            if endpoint not in self._members:
                self._drop(endpoint)  # or it would reconnect for ever
        return responses

    def choose_cluster(self, endpoints: Sequence[str], timeout_s: float = ROUND_S) -> bool:
        """Follow the endpoints' majority, as a client does. Return False if no cluster responds.
        Raises `Unavailable` for a tie."""
        if self._cluster:
            return True
        votes = Votes(endpoints)
        refusing: list[str] = []

        def is_final(responses: dict[str, Result]) -> bool:
            for endpoint, response in located(responses).items():
                votes.add(endpoint, response)
            return votes.is_final(refusing)

        def has_vote(responses: dict[str, Result]) -> bool:
            return is_final(responses) or votes.winner() != 0

        self.request(endpoints, Locate(), timeout_s=timeout_s, enough=has_vote)
        if not votes.winner():
            return False
        until = monotonic() + WAIT_S
        refusing += [e for e in votes.silent if e not in self._connected and _refuses(e)]
        while votes.silent and not votes.is_final(refusing) and monotonic() < until:
            self.request(votes.silent, Locate(), enough=is_final, until=until)
        self._cluster = votes.winner()
        if not self._cluster:
            raise Unavailable(votes.describe_split())
        return True

    def _on_wrong_port(self, endpoint: str, text: str, _is_certain: bool) -> None:
        self.wrong_ports[endpoint] = text

    def _extend(self, deadline: float, endpoints: Iterable[str]) -> float:
        """Allow for the distance to these nodes, and for their handshakes."""
        return max(
            max(
                deadline + 2 * self._distance_s(e),
                self._first_response_by.get(e, 0.0),
                self._ways.search_ends_at(e, self._distance_s),
            )
            for e in endpoints
        )

    def _distance_s(self, endpoint: str) -> float:
        return self._round_trip_s.get(endpoint, 0.0)

    def _on_response(self, endpoint: str, seconds: float) -> None:
        self._first_response_by.pop(endpoint, None)
        self._round_trip_s[endpoint] = min(seconds, self._round_trip_s.get(endpoint, CONNECT_S))

    def _poll(self, waiting: Mapping[str, int], deadline: float) -> Iterable[tuple[str, Any]]:
        """Wait for each endpoint's event, failed handshake or relay. Return the ready sockets."""
        poller, endpoints = zmq.Poller(), {}
        for endpoint, event in waiting.items():
            if event == zmq.POLLOUT and endpoint not in self._connected:
                greeting, due_at = self._ways.search(endpoint)
                deadline = min(deadline, due_at)
                for socket in greeting:
                    poller.register(socket, zmq.POLLIN)
                    endpoints[socket] = endpoint
            if endpoint not in self._sockets and not self._ways.can_dial(endpoint):
                continue
            if (retry_at := self._retry_at.get(endpoint, 0.0)) > monotonic():
                deadline = min(deadline, retry_at)
                continue
            if endpoint not in self._sockets and not resolver.addresses(endpoint):
                deadline = min(deadline, monotonic() + resolver.POLL_S)
                continue
            socket = self._socket(endpoint) if event == zmq.POLLOUT else self._sockets[endpoint]
            poller.register(socket, event)
            poller.register(self._failures[endpoint], zmq.POLLIN)
            endpoints[socket] = endpoints[self._failures[endpoint]] = endpoint
        left_s = max(0.0, deadline - monotonic())
        if not endpoints:
            time.sleep(left_s)
        ready = poller.poll(math.ceil(left_s * 1000))
        return {endpoints[socket]: socket for socket, _ in ready}.items()

    def _use_relay(self, endpoint: str, socket: zmq.Socket[Any]) -> None:
        self._drop(endpoint)
        self._ways.take(endpoint, socket)
        self._failures[endpoint] = open_events(socket, _EVENTS)
        self._sockets[endpoint], self._created[endpoint] = socket, monotonic()
        self._connected.add(endpoint)
        self._retry_at.pop(endpoint, None)
        self._first_response_by[endpoint] = monotonic() + CONNECT_S

    def _on_event(self, endpoint: str) -> bool:
        """Handle an opened or closed connection, or a failed handshake. True for the latter."""
        event, now = read_event(self._failures[endpoint]), monotonic()
        if event[0] == zmq.EVENT_CONNECTED:
            self._connected.add(endpoint)
            self._in_handshake.add(endpoint)
            if now >= self._first_response_by.get(endpoint, -math.inf) + SILENT_S:
                needed_s = 8 * self._round_trip_s.get(endpoint, CONNECT_S)
                self._first_response_by[endpoint] = now + min(needed_s, CONNECT_S)
            return False
        if not is_handshake_failure(event[0], endpoint in self._in_handshake):
            self._in_handshake.discard(endpoint)
            if event[0] == zmq.EVENT_DISCONNECTED:
                self._connected.discard(endpoint)
            return False
        self._credentials.on_failure(
            self.relay_of.get(endpoint, endpoint), HandshakeFailure.of(*event)
        )
        self._retry_at[endpoint] = now + RETRY_MIN_S
        self._drop(endpoint)
        return True

    def _send(self, socket: Any, frame: bytes) -> None:
        try:
            socket.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            return  # disconnected again; the request times out

    def _receive(self, socket: Any, endpoint: str, responses: dict[str, Result]) -> bool:
        """Return False if a node responded that is not the one meant."""
        try:
            part = socket.recv(zmq.NOBLOCK)
        except zmq.Again:
            return True
        for frame in unbundle(part):
            try:
                _, cluster, response = self._codec.decode(
                    frame, 0, (Kind.RESPONSE,), first_contact=True
                )
            except Malformed as error:
                if isinstance(error, VersionMismatch):
                    self.mismatches[endpoint] = error.difference
                continue
            if self._ways.is_foreign(endpoint, cluster):
                return False
            self.mismatches.pop(endpoint, None)
            self.wrong_ports.pop(endpoint, None)
            self._credentials.reset(endpoint)
            self._accepted = True
            assert isinstance(response, ResponseFrame)
            for sequence, result in zip(response.sequences, response.results, strict=True):
                if sequence != self._sequence:
                    continue
                if self._cluster and cluster not in (0, self._cluster):
                    responses[endpoint] = Failure(Code.NOT_LEADER, "it is in another cluster")
                elif isinstance(result, Located):
                    responses[endpoint] = self._ways.learn(endpoint, result)
                else:
                    responses[endpoint] = result
        return True

    def _socket(self, endpoint: str) -> zmq.Socket[Any]:
        socket = self._sockets.get(endpoint)
        if socket is not None and not socket.poll(0, zmq.POLLOUT) and self._overdue(endpoint):
            self._drop(endpoint)
            socket = None
        if socket is None:
            suffix = suffix_for(self._ways.name_of(endpoint))
            socket = new_socket(self._context, zmq.DEALER, endpoint, max_bytes=PEER_FRAME_BYTES)
            socket.set(zmq.ROUTING_ID, ROUTE_KIND + secrets.token_bytes(16) + suffix)
            socket.set(zmq.IMMEDIATE, 1)  # an abandoned request must not be sent later
            socket.set(zmq.RECONNECT_IVL, PAUSE_MS)
            socket.set(zmq.RECONNECT_IVL_MAX, 0)  # no backoff: find a starting node at once
            self._credentials.begin(socket, endpoint)
            failures = open_events(socket, _EVENTS)
            try:
                # The best address of each family. IMMEDIATE skips one that does not connect.
                for address in {"[" in a: a for a in resolver.addresses(endpoint)[::-1]}.values():
                    connect(socket, address)
            except zmq.ZMQError as error:
                close_events(socket, failures)
                socket.close(0)
                raise ValueError(f"{endpoint!r} is not an endpoint such as tcp://127.0.0.1:7001: "
                                 f"{error}") from None  # fmt: skip
            self._sockets[endpoint] = socket
            self._failures[endpoint] = failures
            self._created[endpoint] = monotonic()
        return socket

    def _overdue(self, endpoint: str) -> bool:
        """A socket without a connection must be recreated: libzmq stops after a protocol error."""
        return monotonic() - self._created[endpoint] > HANDSHAKE_S

    def _drop(self, endpoint: str) -> None:
        self._created.pop(endpoint, None)
        self.relay_of.pop(endpoint, None)
        self._connected.discard(endpoint)
        self._in_handshake.discard(endpoint)
        socket = self._sockets.pop(endpoint, None)
        if socket is not None:
            close_events(socket, self._failures.pop(endpoint))
            socket.close(0)


def _refuses(endpoint: str) -> bool:
    """Whether each of its addresses refuses a connection at once."""
    addresses = resolver.addresses(endpoint)
    for address in addresses:
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        with contextlib.suppress(OSError, ValueError):
            try:
                create_connection((host.strip("[]"), int(port)), PAUSE_MS / 1000).close()
            except ConnectionRefusedError:
                continue
        return False
    return bool(addresses)


def _message_types(kinds: Sequence[type[Any]]) -> MessageTypes:
    return MessageTypes(
        requests=[kind for kind in kinds if issubclass(kind, Operation | Query)],
        responses=[*(kind for kind in kinds if issubclass(kind, Result)), Failure],
    )


def reports(responses: dict[str, Result]) -> dict[str, Report]:
    """The status reports among the responses to a `Describe`, by endpoint."""
    return {e: decode(json.loads(r.status)) for e, r in responses.items() if type(r) is Described}


def located(responses: dict[str, Result]) -> dict[str, Located]:
    """The successful responses to a `Locate`."""
    return {e: response for e, response in responses.items() if isinstance(response, Located)}


def members_known(responses: dict[str, Result]) -> bool:
    """Whether a node that follows a leader, and so knows the members, has responded."""
    return any(response.leader for response in located(responses).values())


def reads(probe: NodeProbe, leader: str, cluster: int, timeout_s: float = 1.0) -> bool:
    """Whether the node serves a linearizable read, which proves that it has a quorum."""
    responses = probe.request([leader], ListSessions(), cluster=cluster, timeout_s=timeout_s)
    return isinstance(responses.get(leader), SessionList)


def find_leader(
    probe: NodeProbe, endpoints: Sequence[str], timeout_s: float = ROUND_S, group: GroupId = CONTROL
) -> tuple[str, Located] | None:
    """The endpoint and response of the apparent leader of a group. Only a read or a write proves
    that it still has a quorum."""
    # Every node reports its term in group 0, so a majority exposes a deposed leader.
    needed = len(endpoints) // 2 + 1 if group == CONTROL else 1

    def enough(responses: dict[str, Result]) -> bool:
        known = located(responses)
        leader = _leader_among(known, group)
        return leader is not None and (len(known) >= needed or _has_quorum(known[leader], known))

    known = located(probe.request(endpoints, Locate(), timeout_s=timeout_s, enough=enough))
    endpoint = _leader_among(known, group)
    return None if endpoint is None else (endpoint, known[endpoint])


def _has_quorum(leader: Located, known: dict[str, Located]) -> bool:
    """Whether most voters of group 0 have responded. Most endpoints may be dead members'."""
    voters = {member.node for member in leader.members if member.voter}
    return 2 * len(voters.intersection(view.node for view in known.values())) > len(voters)


def _leader_among(known: dict[str, Located], group: GroupId) -> str | None:
    """The endpoint of the node that leads in the highest reported term, if it responded."""
    if group == CONTROL:
        latest = max((view.term for view in known.values()), default=0)
        return next((e for e, v in known.items() if v.leader == v.node and v.term == latest), None)
    claims = [(term, e) for e, view in known.items() for led, term, _ in view.led if led == group]
    return max(claims, default=(0, None))[1]


def all_agree(probe: NodeProbe, endpoints: Sequence[str], leader: str) -> bool:
    """Whether every node has joined the cluster and follows this leader."""
    known = located(probe.request(endpoints, Locate()))
    return len(known) == len(endpoints) and all(
        response.settled and response.leader == leader for response in known.values()
    )


def await_leader(
    probe: NodeProbe,
    endpoints: Sequence[str],
    deadline: float,
    *,
    everybody: bool = False,
    keep_waiting: Callable[[], bool] = lambda: True,
) -> Located | None:
    """Wait until a leader serves reads and, with `everybody`, every node follows it. Returns None
    at the monotonic `deadline` or once `keep_waiting()` is false."""
    for timeout_s in rounds(deadline):
        if not keep_waiting():
            break
        found = find_leader(probe, endpoints, timeout_s)
        if found is not None:
            endpoint, leader = found
            agreed = not everybody or all_agree(probe, endpoints, leader.node)
            if agreed and reads(probe, endpoint, leader.cluster):
                return leader
    return None


def find_members(
    probe: NodeProbe, endpoints: Sequence[str], timeout_s: float = ROUND_S
) -> dict[str, str]:
    """Node names ("?" if unknown) by endpoint: the given endpoints, and the advertised ones of the
    other members."""
    located_by = probe.locate(endpoints, timeout_s)
    names = {endpoint: response.node for endpoint, response in located_by.items()}
    for response in located_by.values():
        for member in response.members:
            if member.node not in names.values() and member.client_endpoint:
                names.setdefault(member.client_endpoint, member.node)
    for endpoint in endpoints:
        names.setdefault(endpoint, "?")
    return names


def running_members(endpoints: Sequence[str], keys: KeyPath, timeout_s: float) -> list[Located]:
    """The responses of those nodes that accept the keys and belong to a cluster."""
    try:
        with NodeProbe(keys) as probe:
            responses = located(probe.request(endpoints, Locate(), timeout_s=timeout_s))
    except PermissionDenied:
        return []
    return [response for response in responses.values() if response.cluster]


def rounds(deadline: float, pause_s: float = PAUSE_MS / 1000) -> Iterator[float]:
    """The loop of every wait: yield growing timeouts until the monotonic `deadline`.

    Short ones come first so that a dead node causes no delay; longer ones give a busy node time.
    """
    began = monotonic()
    timeout_s = ROUND_S / 8
    while monotonic() < deadline:
        yield timeout_s
        # On a slow link a round can take seconds, so there may be only two or three.
        timeout_s = min(max(1.25 * timeout_s, (monotonic() - began) / 3), 2 * ROUND_S)
        time.sleep(pause_s)
