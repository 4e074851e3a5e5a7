"""Decodes incoming frames for the engine: peers first, then publications, then clients.

Each turn takes a bounded amount. Malformed frames are dropped and counted.
"""

from __future__ import annotations

from ...bus.codec import Ask, Codec, PeerFrame, Publish
from ...bus.frame import Kind, Malformed, VersionMismatch, unpack, version_notice
from ...bus.node_sockets import NodeSockets
from ...bus.publications import Gaps
from ...protocols.plugin import Request
from ..engine.engine import Engine
from ..monitoring.counters import Counters
from ..system import monotonic_s

FRAMES_PER_TURN = 256
OPERATIONS_PER_TURN = 4096
RECEIVING_S = 0.010
MISMATCH_S = 5.0
"""How long a peer frame of another wire version is reported."""

PEER_KINDS = (Kind.PEER,)
PUBLISHED_KINDS = (Kind.PUBLISH,)
CLIENT_KINDS = (Kind.ASK,)


def report_foreign(codec: Codec, engine: Engine, frame: bytes) -> None:
    """Tell Raft who sent a peer frame of another cluster. Its messages are not delivered."""
    try:
        _, cluster, envelope = codec.decode(frame, unpack(frame).cluster, PEER_KINDS)
    except Malformed:
        return
    assert isinstance(envelope, PeerFrame)
    engine.log.on_foreign_frame(envelope.sender, cluster)


class Receiver:
    """Drains one node's sockets, once per turn."""

    def __init__(
        self, codec: Codec, sockets: NodeSockets, counters: Counters, *, deaf: bool = False
    ) -> None:
        """`deaf` drops all published frames (for tests)."""
        self._deaf = deaf
        self._codec = codec
        self._sockets = sockets
        self._counters = counters
        self._gaps = Gaps()
        self._mismatch: tuple[float, str] = (0.0, "")

    def receive(self, engine: Engine, began: float) -> int:
        """Pass pending frames to the engine and return the number of client operations."""
        self._receive_peers(engine)
        self._receive_published(engine)
        return self._receive_clients(engine, began)

    def version_mismatch(self) -> str:
        """Describe a recent peer frame of another wire version, if there was one."""
        until, text = self._mismatch
        return text if monotonic_s() < until else ""

    def _receive_peers(self, engine: Engine) -> None:
        for frame in self._sockets.receive_peers(FRAMES_PER_TURN):
            try:
                plugin, cluster, envelope = self._codec.decode(
                    frame, engine.identity.cluster, PEER_KINDS, first_contact=True
                )
            except Malformed as malformed:
                if isinstance(malformed, VersionMismatch):
                    self._mismatch = (monotonic_s() + MISMATCH_S, malformed.difference)
                self._drop(malformed.reason)
                if malformed.reason == "cluster":
                    report_foreign(self._codec, engine, frame)
                continue
            assert isinstance(envelope, PeerFrame)
            engine.receive(
                envelope.sender,
                envelope.incarnation,
                envelope.to_incarnation,
                plugin,
                envelope.messages,
                foreign=cluster != engine.identity.cluster,
            )

    def _receive_published(self, engine: Engine) -> None:
        """Publications are accepted only from the cluster that this node has joined."""
        for topic, frame in self._sockets.receive_published(FRAMES_PER_TURN):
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
            assert isinstance(envelope, Publish)
            sender, incarnation = envelope.sender, envelope.incarnation
            missing = self._gaps.record(sender, incarnation, plugin, topic, envelope.number)
            if missing:
                self._counters.dropped["published_lost"] += missing
            engine.receive(sender, incarnation, 0, plugin, envelope.messages)

    def _receive_clients(self, engine: Engine, began: float) -> int:
        until = began + RECEIVING_S
        frames = operations = 0
        while (
            frames < FRAMES_PER_TURN and operations < OPERATIONS_PER_TURN and monotonic_s() < until
        ):
            received = self._sockets.receive_clients(32)
            for route, frame in received:
                frames += 1
                try:
                    plugin, _, ask = self._codec.decode(
                        frame, engine.identity.cluster, CLIENT_KINDS, first_contact=True
                    )
                except Malformed as malformed:
                    if isinstance(malformed, VersionMismatch):
                        self._sockets.send_client(route, version_notice())
                    self._drop(malformed.reason)
                    continue
                assert isinstance(ask, Ask)
                operations += len(ask.operations)
                engine.ask(
                    Request(
                        plugin,
                        ask.client,
                        ask.session,
                        ask.group,
                        ask.done_below,
                        ask.not_after_us,
                        ask.sequences,
                        ask.operations,
                        route,
                        ask.principals,
                        began,
                    )
                )
            if len(received) < 32:
                break
        return operations

    def _drop(self, cause: str) -> None:
        self._counters.dropped[cause] += 1
