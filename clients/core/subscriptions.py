"""Dispatches the nodes' publications (cache invalidations) to plugins.

Publications are best effort. Lost ones are counted but never requested again; correctness relies on
acknowledged messages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from ...bus.codec import Codec, PublishFrame
from ...bus.frame import Kind, Malformed
from ...bus.publications import Gaps
from ...protocols.plugin import Message, NodeId

Handler: TypeAlias = Callable[[NodeId, Message, float], None]
"""Called with the publisher, the message and the time of arrival."""

KINDS = (Kind.PUBLISH,)


class Subscriptions:
    """The subscribed topics and each plugin's handler."""

    def __init__(self) -> None:
        self.topics: dict[bytes, None] = {}
        """Topic prefixes. The driver keeps its sockets subscribed to these."""
        self._handlers: dict[str, Handler] = {}
        self._gaps = Gaps()

    @property
    def lost(self) -> int:
        """The number of lost frames, counted from gaps in their numbering."""
        return self._gaps.lost

    def listen(self, plugin: str, handler: Handler) -> None:
        self._handlers[plugin] = handler

    def receive(self, codec: Codec, cluster: int, topic: bytes, frame: bytes, now: float) -> None:
        """Dispatch a published frame. Frames are dropped until the cluster id is known."""
        try:
            plugin, _, envelope = codec.decode(frame, cluster, KINDS)
        except Malformed:
            return
        assert isinstance(envelope, PublishFrame)
        self._gaps.record(envelope.sender, envelope.incarnation, plugin, topic, envelope.number)
        handler = self._handlers.get(plugin)
        if handler is not None:
            for message in envelope.messages:
                handler(envelope.sender, message, now)
