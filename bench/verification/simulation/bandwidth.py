"""Links with a bandwidth and a queue. A client's connections share one in each direction."""

from __future__ import annotations

from typing import Any

import msgspec

from ....bus.codec import RequestFrame, ResponseFrame
from ....bus.frame import HEADER_BYTES, Kind
from ....protocols.common.resends import BULK_BYTES

QUEUE_S = 30.0
"""A frame that would wait longer is dropped, as at a node's limit for a slow receiver."""


class Express(bytes):
    """A frame on an express connection. It gets its share of the link, and so does not queue."""


class Bandwidth:
    def __init__(self) -> None:
        self.bytes_per_s: dict[str, float] = {}
        """By client. That of "" holds for all other links."""
        self._free_s: dict[tuple[str, bool] | tuple[str, str], float] = {}
        self._busy_s: dict[tuple[str, str], tuple[float, float]] = {}
        self._express_owed: dict[tuple[str, str], set[int]] = {}

    def carry(self, at: float, pair: tuple[str, str], client: str, frame: Any) -> float | None:
        """Return when a frame has crossed its link, or None if the queue is full."""
        rate = self.bytes_per_s.get(client) or self.bytes_per_s.get("")
        if not rate:
            return at
        size = len(frame if isinstance(frame, bytes) else msgspec.msgpack.encode(frame))
        # TCP shares a link fairly, so a small frame waits only behind its own connection's.
        link = (client, client == pair[0]) if client and size > BULK_BYTES else pair
        start = max(at, self._free_s.get(link, 0.0))
        if start > at + QUEUE_S:
            return None
        end = self._free_s[link] = start + size / rate
        if size > BULK_BYTES:
            since, until = self._busy_s.get(pair, (0.0, 0.0))
            self._busy_s[pair] = (since if at < until else at, end)
        return end

    def progress(self, one: str, other: str, now: float) -> int:
        """Stands for the kernel's byte count: it rises while the connection has bulk in a link."""
        return self.sent(one, other, now) + self.sent(other, one, now)

    def sent(self, sender: str, to: str, now: float) -> int:
        since, until = self._busy_s.get((sender, to), (0.0, 0.0))
        return round(1e6 * min(now, until)) if since <= now else 0

    def mark_response(self, sender: str, to: str, frame: Any) -> Any:
        """Nodes know one route per client, so an express response is told by its number."""
        if type(frame) is Express:
            request = msgspec.msgpack.decode(frame[HEADER_BYTES:], type=RequestFrame)
            self._express_owed.setdefault((to, sender), set()).update(request.sequences)
        elif (owed := self._express_owed.get((sender, to))) and frame[3] == Kind.RESPONSE:
            response = msgspec.msgpack.decode(frame[HEADER_BYTES:], type=ResponseFrame)
            if owed.intersection(response.sequences):
                owed.difference_update(response.sequences)
                return Express(frame)
        return frame
