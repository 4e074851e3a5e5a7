"""The core's side of a start that a worker thread reports itself (see `clients/queues/starts.py`).

All of this runs on that thread, beside the core's. It only reads the core's state, apart from
removing one message from a prefetch buffer.
"""

from __future__ import annotations

import msgspec

from ....protocols.queue.messages import Started
from ..core import Core
from .records import PLUGIN, Lease, Stream, Subscription

PREFETCH_MIN = 8
"""A stream with a smaller buffer has jobs of over 6 ms, and would gain little from a connection."""

MARGIN_S = 0.5
"""What must be left of a lease. The frame can wait 0.2 s in the kernel, and has to arrive first."""


class Start(msgspec.Struct, gc=False):
    """Send `frame` to `endpoint`, then `claim` the message and tell the core by `on_started`."""

    stream: Stream
    lease: Lease
    endpoint: str
    frame: bytes

    def claim(self) -> bool:
        """Return False if the core has handed over or released the message meanwhile. The frame
        then did no harm: a release does not count the delivery."""
        try:
            self.stream.buffer.remove(self.lease)
        except ValueError:
            return False
        return True


def prepare_start(
    core: Core, subscription: Subscription, now: float, prefetch_min: int
) -> Start | None:
    """Return None unless the next message can be handed over without a turn of the core."""
    stream = subscription.stream
    if stream is None or subscription.ended or subscription.client != core.client:
        return None
    if stream.prefetch < prefetch_min:
        return None
    lease = stream.oldest()
    if lease is None or now >= lease.ttl_at or stream.must_confirm([lease], now + MARGIN_S):
        return None
    if stream.holds_stale_messages(now):
        return None
    group = stream.queue.group
    if (endpoint := core.leader_of(group)) is None:
        return None
    started = Started(subscription.name, lease.delivery.id, lease.delivery.token)
    return Start(stream, lease, endpoint, core.direct.encode_one_way(PLUGIN, group, started))
