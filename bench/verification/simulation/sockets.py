"""A simulated node's sockets and codec, under the server's own `Receiver` and `Sender`.

Two things differ from a real node. A turn takes frames in their order of arrival, and not peers
first. And responses to one client are not merged, so each has its own frame and its own fate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Any

from ....bus.codec import Codec, Envelope, PeerFrame, PublishFrame, RequestFrame, TooLarge
from ....bus.frame import Kind, Malformed
from ....nodes.engine.engine import Effects, Engine
from ....nodes.monitoring.counters import Counters
from ....nodes.server.receiver import FRAMES_PER_TURN, Receiver
from ....nodes.server.sender import Sender
from ....protocols.allowances import Allowance
from ....protocols.common.load import with_values
from ....protocols.registry import builtin
from .mix import FlowControl
from .network import Frame, PeerExpress
from .violation import Violation

PEER, PUBLISH = Kind.PEER, Kind.PUBLISH
KINDS: dict[type, Kind] = {PeerFrame: PEER, PublishFrame: PUBLISH, RequestFrame: Kind.REQUEST}

_PACED = with_values(builtin())


class SimulatedCodec(Codec):
    """Leaves frames between nodes unencoded, unless `encode` is set. A frame that a real node would
    drop as malformed or too large fails the run.

    `on_peer_frame(cluster, envelope)` returns the envelope to deliver.
    """

    def __init__(
        self,
        shared: Codec,
        on_peer_frame: Callable[[int, PeerFrame[Any]], PeerFrame[Any]],
        *,
        encode: bool,
    ) -> None:
        vars(self).update(vars(shared))  # building the decoders again would be slow
        self.encodes = encode
        self._on_peer_frame = on_peer_frame

    def encode_peer(self, plugin: str, cluster: int, *fields: Any) -> list[Any]:
        if self.encodes:
            return super().encode_peer(plugin, cluster, *fields)
        return [Frame(plugin, cluster, PeerFrame(*fields))]

    def encode_publish(
        self, plugin: str, cluster: int, sender: str, incarnation: int, number: int, messages: Any
    ) -> bytes:
        """Publications are not numbered: gaps only feed a metric."""
        try:
            return super().encode_publish(plugin, cluster, sender, incarnation, 0, messages)
        except TooLarge as error:
            raise Violation(f"cannot encode a publication: {error}") from error

    def _frames(self, *arguments: Any) -> list[bytes]:
        try:
            return super()._frames(*arguments)
        except (TooLarge, OverflowError) as error:
            raise Violation(f"cannot encode a frame: {error}") from error

    def decode(
        self, frame: Any, cluster: int, kinds: Collection[Kind], *, first_contact: bool = False
    ) -> tuple[str, int, Envelope]:
        if type(frame) is Frame:
            plugin, theirs, envelope = frame
            if theirs != cluster if theirs and cluster else not first_contact:
                raise Malformed("cluster")
        else:
            try:
                plugin, theirs, envelope = super().decode(
                    frame, cluster, kinds, first_contact=first_contact
                )
            except Malformed as malformed:
                assert malformed.reason == "cluster", malformed
                raise
        if type(envelope) is PeerFrame:
            envelope = self._on_peer_frame(theirs, envelope)
        return plugin, theirs, envelope


class NoCounters(Counters):
    """Skips the metrics of responses, which cost time and which no check reads."""

    def record_responses(self, responses: object, now: float) -> None:
        pass


class SimulatedSockets:
    """The sockets of one process. Frames that are sent wait in `outgoing` as (receiver, frame)."""

    def __init__(
        self,
        codec: SimulatedCodec,
        subscribers: Callable[[bytes], list[str]],
        nodes: Collection[str],
        flow: FlowControl,
    ) -> None:
        self.inbox: deque[tuple[str, Any]] = deque()
        self.outgoing: list[tuple[Any, Any]] = []
        self.are_full = False
        self._codec = codec
        self._subscribers = subscribers
        self._nodes = nodes
        self._current: tuple[Any, Any] = ("", b"")
        """The (sender, frame) that the receiver takes next."""
        counters, clock = NoCounters(), float  # time stands still within a turn
        self._receiver = Receiver(
            codec,
            self,
            counters,
            clock,
            limits=flow.limits,
            allowance=Allowance(flow.requests_bytes),
        )
        self.requests = self._receiver.requests
        self._sender = Sender(
            codec,
            self,
            counters,
            clock,
            self.requests.charge,
            flow.output,
            _PACED,
            waiting=Allowance(flow.output_bytes),
        )

    def has_work(self, engine: Engine) -> bool:
        return bool(self.inbox) or self._sender.has_work() or self.requests.has_work(engine)

    def receive(self, engine: Engine, began: float) -> int:
        """Run the receiver on each of the turn's frames."""
        inbox, receiver, operations = self.inbox, self._receiver, 0
        self.requests.begin_turn()
        for _ in range(min(len(inbox), FRAMES_PER_TURN)):
            _, frame = self._current = inbox.popleft()
            kind = KINDS[type(frame.envelope)] if type(frame) is Frame else frame[3]
            if kind == PEER:
                receiver.receive_peers(engine)
            elif kind == PUBLISH:
                receiver.receive_published(engine)
            else:
                operations += receiver.receive_clients(engine, began)
        self.requests.serve(engine)
        return operations

    def send(self, engine: Engine, effects: Effects) -> None:
        """Run the sender on each part of the effects."""
        sender = self._sender
        sender.pace(effects)
        for key, messages in effects.messages.items():
            sender.send_peers(engine, {key: messages})
        for response in effects.responses:
            sender.send_clients(engine, (response,), {})
        for route, notifications in effects.notifications.items():
            sender.send_clients(engine, (), {route: notifications})
        if effects.published:
            sender.publish(engine, effects.published)

    # The interface of `NodeSockets`

    def receive_clients(self, limit: int) -> list[tuple[Any, Any]]:
        return [self._current]

    receive_peers = receive_clients

    def can_send(self, route: Any = None, size: float = 0) -> bool:
        return not self.are_full

    def pause_clients(self, seconds: float) -> None:
        """A slow network does the same."""

    def is_from(self, route: Any, node: str) -> bool:
        """A sender's name is its route. `NodeKeys` has checked its key."""
        return bool(route == node)

    def receive_published(self, limit: int) -> list[tuple[str, Any, Any]]:
        sender, frame = self._current
        return [(sender, sender, frame)]

    def send_peer(self, to: Any, /, *frames: Any) -> None:
        for frame in frames:
            self.outgoing.append((to, frame))

    send_client = send_peer

    def send_express(self, to: Any, /, *frames: Any) -> None:
        self.send_peer(to, *map(PeerExpress, frames))

    def publish(self, topic: bytes, frame: bytes) -> None:
        """One copy per subscriber, so that each can be lost independently."""
        for_nodes: Any = frame
        if not self._codec.encodes:
            for_nodes = Frame(*self._codec.decode(frame, 0, (PUBLISH,), first_contact=True))
        for name in self._subscribers(topic):
            self.outgoing.append((name, for_nodes if name in self._nodes else frame))
