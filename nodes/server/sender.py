"""Encodes and sends a turn's peer messages, publications, responses and notifications.

Messages are batched into one frame per (peer, plugin), (client, plugin, group) or (plugin, topic),
and frames for one receiver leave together. An oversized message is reported, never truncated.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, Protocol

from ...bus.codec import Codec, TooLarge
from ...bus.publications import Numbering
from ...protocols.allowances import Allowance
from ...protocols.common.load import is_urgent
from ...protocols.common.resends import BULK_BYTES
from ...protocols.errors import Code
from ...protocols.plugin import Failure, Message, Notification, Request, Result
from ..engine.engine import Effects, Engine
from ..monitoring import logs
from ..monitoring.counters import Counters
from .bulk_output import BulkOutput, OutputLimits

CHARGED_BYTES = 64 * 1024
"""A smaller response costs little beside its request."""

Responses = Sequence[tuple[Request, Sequence[Result]]]


class Sockets(Protocol):
    """The part of `NodeSockets` used here."""

    def send_peer(self, node: str, /, *frames: bytes) -> object: ...
    def send_express(self, node: str, /, *frames: bytes) -> object: ...
    def send_client(self, route: bytes, /, *frames: bytes) -> object: ...
    def publish(self, topic: bytes, frame: bytes) -> object: ...
    def can_send(self, route: bytes, size: float, /) -> bool: ...


class Sender:
    """Writes the engine's effects to one node's sockets."""

    def __init__(
        self,
        codec: Codec,
        sockets: Sockets,
        counters: Counters,
        clock: Callable[[], float],
        charge: Callable[[bytes, int], None] = lambda *_: None,
        limits: OutputLimits | None = None,
        paced: Container[str] = (),
        *,
        waiting: Allowance | None = None,
        unsent: Allowance | None = None,
    ) -> None:
        """`charge` is `FairQueue.charge`. `paced` are the plugins that declare large values.
        `BulkOutput` describes the allowances."""
        self._charge = charge
        self._codec = codec
        self._sockets = sockets
        self._counters = counters
        self._clock = clock
        self._numbering = Numbering()
        self._bulk = BulkOutput(
            limits or OutputLimits(),
            paced,
            sockets.can_send,
            waiting or Allowance(),
            unsent or Allowance(),
        )

    def has_work(self) -> bool:
        """Whether output waits for another turn."""
        return self._bulk.waiting_bytes > 0 and not self._bulk.is_blocked

    def awaits_sockets(self) -> bool:
        """Whether output waits for clients to read. No event says when they have."""
        return self._bulk.waiting_bytes > 0 and self._bulk.is_blocked

    def pace(self, effects: Effects) -> None:
        """Leave in `effects` what this turn sends."""
        if dropped := self._bulk.pace(effects):
            self._counters.dropped["send_full"] += dropped

    def send(self, engine: Engine, effects: Effects) -> None:
        """Send the output of one turn, peers first."""
        self.pace(effects)
        if effects.messages:
            self.send_peers(engine, effects.messages)
        if effects.published:
            self.publish(engine, effects.published)
        if effects.responses or effects.notifications:
            self.send_clients(engine, effects.responses, effects.notifications)

    def send_clients(
        self,
        engine: Engine,
        responses: Responses,
        notifications: Mapping[tuple[Any, str], list[Notification]],
    ) -> None:
        cluster = engine.identity.cluster
        outgoing: dict[bytes, list[bytes]] = {}
        if responses:
            self._counters.record_responses(responses, self._clock())
            self._respond(cluster, responses, outgoing)
        for (route, plugin), pushed in notifications.items():
            outgoing.setdefault(route, []).extend(self._notifications(cluster, plugin, pushed))
        for route, frames in outgoing.items():
            if frames:
                self._sockets.send_client(route, *frames)

    def _notifications(
        self, cluster: int, plugin: str, notifications: Sequence[Notification]
    ) -> list[bytes]:
        self._counters.record_notifications(plugin, notifications)
        try:
            return self._codec.encode_notification(plugin, cluster, notifications)
        except TooLarge as error:  # notifications may be lost
            self._counters.dropped["too_large_to_tell"] += 1
            logs.log(logs.error, "cannot notify a client", plugin=plugin, reason=error)
            return []

    def send_peers(self, engine: Engine, batches: Mapping[tuple[str, str], list[Message]]) -> None:
        log = engine.log
        outgoing: dict[str, list[bytes]] = {}
        for (to, plugin), messages in batches.items():
            if plugin == log.name:
                main, express = log.split_express(to, messages)
                frames = self._peer_frames(engine, to, plugin, main) if main else []
                if express:
                    self._sockets.send_express(to, *self._peer_frames(engine, to, plugin, express))
            elif all(map(is_urgent, messages)):
                self._sockets.send_express(to, *self._peer_frames(engine, to, plugin, messages))
                continue
            else:
                frames = self._peer_frames(engine, to, plugin, messages)
                if sum(map(len, frames)) > BULK_BYTES:
                    log.on_bulk_sent(to)
            if frames:
                outgoing.setdefault(to, []).extend(frames)
        for to, frames in outgoing.items():
            self._sockets.send_peer(to, *frames)

    def _peer_frames(
        self, engine: Engine, to: str, plugin: str, messages: list[Message]
    ) -> list[bytes]:
        identity, recorded = engine.identity, engine.log.recorded_incarnation(to) or 0
        try:
            return self._codec.encode_peer(
                plugin, identity.cluster, identity.node, identity.incarnation, recorded, messages
            )
        except TooLarge as error:
            self._counters.dropped["too_large_for_peer"] += 1
            logs.log(logs.error, "cannot send", to=to, reason=error)
            return []

    def publish(self, engine: Engine, published: Sequence[tuple[str, bytes, Message]]) -> None:
        identity = engine.identity
        by_topic: dict[tuple[str, bytes], list[Message]] = {}
        for plugin, topic, message in published:
            by_topic.setdefault((plugin, topic), []).append(message)
        for (plugin, topic), messages in by_topic.items():
            number = self._numbering.next(plugin, topic)
            try:
                frame = self._codec.encode_publish(
                    plugin,
                    identity.cluster,
                    identity.node,
                    identity.incarnation,
                    number,
                    messages,
                )
            except TooLarge as error:
                self._counters.dropped["too_large_to_publish"] += 1
                logs.log(logs.error, "cannot publish", plugin=plugin, reason=error)
                continue
            self._sockets.publish(topic, frame)

    def _respond(
        self, cluster: int, responses: Responses, outgoing: dict[bytes, list[bytes]]
    ) -> None:
        merged: dict[tuple[bytes, str, int], tuple[list[int], list[Result]]] = {}
        for request, results in responses:
            key = (request.route, request.plugin, request.group)
            into = merged.get(key)
            if into is None:
                merged[key] = (list(request.sequences), list(results))
            else:
                into[0].extend(request.sequences)
                into[1].extend(results)
        for (route, plugin, group), (sequences, merged_results) in merged.items():
            try:
                frames = self._codec.encode_response(
                    plugin, cluster, group, sequences, merged_results
                )
            except (TooLarge, OverflowError) as error:  # a plugin's integer may exceed 64 bits
                failure = Failure(Code.TOO_LARGE, f"the answer is too large: {error}")
                frames = self._codec.encode_response(
                    plugin, cluster, group, sequences, [failure] * len(sequences)
                )
            if (size := sum(map(len, frames))) > CHARGED_BYTES:
                self._charge(route, size)
            outgoing.setdefault(route, []).extend(frames)
