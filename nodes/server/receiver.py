"""Decodes incoming frames for the engine: peers first, then publications, then clients.

Each turn takes a bounded amount. Clients' requests pass through a `FairQueue`.
Malformed frames are dropped and counted.

A turn costs several times as much as a renewal. So a node that gets nothing but a stream of
renewals lets them gather between its turns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...bus.codec import Codec, PeerFrame, PublishFrame, RequestFrame
from ...bus.frame import Kind, Malformed, VersionMismatch, version_notice
from ...bus.publications import Gaps
from ...protocols.allowances import Allowance
from ...protocols.common.load import is_renewal
from ...protocols.plugin import FOREVER, Request
from ...protocols.traits import UNANSWERED
from ..engine.engine import Engine
from ..monitoring.counters import Counters
from .fair_queue import FairQueue, Limits
from .unknown_plugins import refuse_unknown

FRAMES_PER_TURN = 256
RECEIVING_S = 0.010
CLIENT_BATCH = 32
"""The limits of a turn are checked after this many client frames."""

GATHER_SHARE, GATHER_MIN_S, GATHER_MAX_S = 0.1, 0.002, 0.025
"""Renewals gather for this share of the time since the last other request, within these limits.
So the next caller is delayed by at most a tenth of that time."""

MISMATCH_S = 5.0
"""How long a peer frame of another wire version is reported."""

PEER_KINDS = (Kind.PEER,)
PUBLISHED_KINDS = (Kind.PUBLISH,)
CLIENT_KINDS = (Kind.REQUEST,)


class Sockets(Protocol):
    """The part of `NodeSockets` used here."""

    def receive_peers(self, limit: int) -> list[tuple[bytes, bytes]]: ...
    def is_from(self, route: bytes, node: str) -> bool: ...
    def receive_published(self, limit: int) -> list[tuple[str, bytes, bytes]]: ...
    def receive_clients(self, limit: int) -> list[tuple[bytes, bytes]]: ...
    def pause_clients(self, seconds: float) -> None: ...
    def send_client(self, route: bytes, /, *frames: bytes) -> object: ...


class Receiver:
    """Drains one node's sockets, once per turn."""

    def __init__(
        self,
        codec: Codec,
        sockets: Sockets,
        counters: Counters,
        clock: Callable[[], float],
        *,
        limits: Limits | None = None,
        allowance: Allowance | None = None,
        deaf: bool = False,
        on_request: Callable[[bytes, str, int, int, int], None] = lambda *_: None,
        hears_claims: Callable[[], bool] = lambda: False,
    ) -> None:
        """`allowance` is for the requests that wait. `deaf` drops all published frames (for tests).
        `on_request` is `ClientTracker.record`."""
        self.requests = FairQueue(limits or Limits(), clock, allowance or Allowance())
        self._on_request = on_request
        self._hears_claims = hears_claims
        self._deaf = deaf
        self._codec = codec
        self._sockets = sockets
        self._counters = counters
        self._clock = clock
        self._gaps = Gaps()
        self._request_at = self._busy_at = -FOREVER
        """When the last request came, and the last one that was no renewal."""
        self._mismatch: tuple[float, str] = (0.0, "")

    def receive(self, engine: Engine, began: float) -> int:
        """Pass pending frames to the engine and return the number of client operations."""
        self.receive_peers(engine)
        self.receive_published(engine)
        self.requests.begin_turn()
        operations = self.receive_clients(engine, began)
        self.requests.serve(engine)
        if operations:
            self._gather_renewals(began)
        return operations

    def _gather_renewals(self, now: float) -> None:
        """Only a stream of them pauses the socket, and not one client's occasional renewal."""
        gap_s, self._request_at = now - self._request_at, now
        gather_s = min(GATHER_SHARE * (now - self._busy_at), GATHER_MAX_S)
        if gather_s >= GATHER_MIN_S and gap_s < gather_s:
            self._sockets.pause_clients(gather_s)
            self._request_at += gather_s

    def version_mismatch(self) -> str:
        """Describe a recent peer frame of another wire version, if there was one."""
        until, text = self._mismatch
        return text if self._clock() < until else ""

    def receive_peers(self, engine: Engine) -> None:
        for route, frame in self._sockets.receive_peers(FRAMES_PER_TURN):
            try:
                plugin, cluster, envelope = self._codec.decode(
                    frame, engine.identity.cluster, PEER_KINDS, first_contact=True
                )
            except Malformed as malformed:
                if isinstance(malformed, VersionMismatch):
                    self._mismatch = (self._clock() + MISMATCH_S, malformed.difference)
                self._drop(malformed.reason)
                if malformed.reason == "cluster":
                    self._report_foreign(engine, route, frame)
                continue
            assert isinstance(envelope, PeerFrame)
            if not self._sockets.is_from(route, envelope.sender):
                self._drop("wrong_key")
                continue
            if cluster and not engine.identity.cluster:
                engine.log.on_foreign_frame(envelope.sender, cluster)
            engine.receive(
                envelope.sender,
                envelope.incarnation,
                envelope.to_incarnation,
                plugin,
                envelope.messages,
                foreign=cluster != engine.identity.cluster,
            )

    def _report_foreign(self, engine: Engine, route: bytes, frame: bytes) -> None:
        """Show Raft a peer frame of another cluster. No plugin gets its messages."""
        try:
            _, cluster, envelope = self._codec.decode(frame, 0, PEER_KINDS, first_contact=True)
        except Malformed:
            return
        assert isinstance(envelope, PeerFrame)
        if self._hears_claims() or self._sockets.is_from(route, envelope.sender):
            engine.log.on_foreign_frame(envelope.sender, cluster, envelope.messages)

    def receive_published(self, engine: Engine) -> None:
        """Publications are accepted only from the cluster that this node has joined."""
        for node, topic, frame in self._sockets.receive_published(FRAMES_PER_TURN):
            if self._deaf:
                self._drop("deaf")
                continue
            try:
                plugin, _, envelope = self._codec.decode(
                    frame, engine.identity.cluster, PUBLISHED_KINDS
                )
            except Malformed as malformed:
                self._drop(malformed.reason)
                continue
            assert isinstance(envelope, PublishFrame)
            sender, incarnation = envelope.sender, envelope.incarnation
            if sender != node:
                self._drop("wrong_node")
                continue
            missing = self._gaps.record(sender, incarnation, plugin, topic, envelope.number)
            if missing:
                self._counters.dropped["published_lost"] += missing
            engine.receive(sender, incarnation, 0, plugin, envelope.messages)

    def receive_clients(self, engine: Engine, began: float) -> int:
        """Clients have their own time, so that busy peers cannot starve them."""
        frames = operations = 0
        until = self._clock() + RECEIVING_S
        while True:
            received = self._sockets.receive_clients(CLIENT_BATCH)
            frames += len(received)
            operations += self._receive_requests(engine, received, began)
            if len(received) < CLIENT_BATCH or frames >= FRAMES_PER_TURN or self._clock() >= until:
                return operations

    def _receive_requests(
        self, engine: Engine, received: list[tuple[bytes, bytes]], began: float
    ) -> int:
        """Pass the frames on, and return the number of their operations.

        A fast worker sends a frame for each job that it starts. Consecutive ones share a request.
        """
        last, size, operations = None, 0, 0
        for route, frame in received:
            if (request := self._decode(engine, route, frame, began)) is None:
                continue
            operations += len(request.operations)
            if last is not None and _may_join(last, request):
                last.sequences = [*last.sequences, *request.sequences]
                last.operations = [*last.operations, *request.operations]
                size += len(frame)
                continue
            if last is not None:
                self._pass_on(engine, last, size)
            last, size = request, len(frame)
        if last is not None:
            self._pass_on(engine, last, size)
        return operations

    def _decode(self, engine: Engine, route: bytes, frame: bytes, began: float) -> Request | None:
        try:
            plugin, _, envelope = self._codec.decode(
                frame, engine.identity.cluster, CLIENT_KINDS, first_contact=True
            )
        except Malformed as malformed:
            if isinstance(malformed, VersionMismatch):
                self._sockets.send_client(route, version_notice())
            elif malformed.reason == "plugin" and (response := refuse_unknown(engine, frame)):
                self._sockets.send_client(route, response)
            self._drop(malformed.reason)
            return None
        assert isinstance(envelope, RequestFrame)
        request = Request(
            plugin,
            envelope.client,
            envelope.session,
            envelope.group,
            envelope.done_below,
            envelope.not_after_us,
            envelope.sequences,
            envelope.operations,
            route,
            envelope.principals,
            began,
        )
        if envelope.keys:
            request.keys = envelope.keys_by_sequence()
        return request

    def _pass_on(self, engine: Engine, request: Request, size: int) -> None:
        count = len(request.operations)
        self._on_request(request.route, request.plugin, request.client, request.session, count)
        if count == 1 and is_renewal(request.operations[0]):
            engine.on_request(request)  # it never waits
        else:
            self._busy_at = request.received_s
            self.requests.add(engine, request, size)

    def _drop(self, cause: str) -> None:
        self._counters.dropped[cause] += 1


def _may_join(first: Request, second: Request) -> bool:
    if len(second.operations) != 1 or type(second.operations[0]) not in UNANSWERED:
        return False
    if not first.operations or type(first.operations[0]) is not type(second.operations[0]):
        return False
    if first.principals or second.principals or first.keys or second.keys:
        return False
    return (first.route, first.client, first.group) == (second.route, second.client, second.group)
