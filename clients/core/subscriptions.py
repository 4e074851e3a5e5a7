"""What a client hears of the nodes' publications: invalidations, by topic.

The law: it is a hint. What is lost is counted and never asked for again; what must be known is
told another way, and confirmed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from ...bus.codec import Codec, Publish
from ...bus.frame import Kind, Malformed
from ...bus.publications import Gaps
from ...protocols.plugin import Message, NodeId

Hear: TypeAlias = Callable[[NodeId, Message, float], None]
"""Called with who published, what, and when it came."""

KINDS = (Kind.PUBLISH,)


class Listening:
    """The topics a client subscribes to, and who hears what comes, by plugin."""

    def __init__(self) -> None:
        self.topics: dict[bytes, None] = {}
        """The beginnings of the topics that are wanted now; whoever owns the sockets follows."""
        self._hear: dict[str, Hear] = {}
        self._gaps = Gaps()

    @property
    def lost(self) -> int:
        """Frames known to be lost, by the gaps in their numbers."""
        return self._gaps.lost

    def listen(self, plugin: str, hear: Hear) -> None:
        """Let `hear` be told what this plugin publishes."""
        self._hear[plugin] = hear

    def receive(self, codec: Codec, cluster: int, topic: bytes, frame: bytes, now: float) -> None:
        """A published frame came. Nothing is heard before the cluster is known."""
        try:
            plugin, _, envelope = codec.decode(frame, cluster, KINDS)
        except Malformed:
            return
        assert isinstance(envelope, Publish)
        self._gaps.record(envelope.sender, envelope.incarnation, plugin, topic, envelope.number)
        hear = self._hear.get(plugin)
        if hear is not None:
            for message in envelope.messages:
                hear(envelope.sender, message, now)
