"""The rule that keeps resends from filling a link, for clients and nodes.

A timer cannot tell a lost response from one that waits in a full link, where a copy only lengthens
the wait. But a connection delivers in order. So the sender of a late request sends a small *probe*
after it, and repeats the request only once a probe has *overtaken* it. Then neither the request nor
its response is in the link, however slow that is. Raft's heartbeats do the same for appends.

An overtaken request is lost, or waits in the node. In that case a copy is still wasted, so all
early copies of one sender share a `ResendBudget`.

A request that was refused, or whose connection or leader has changed, needs neither.
"""

from __future__ import annotations

from ..plugin import FOREVER

SERVICE_S = 0.05
"""A node may answer a probe before a request that arrived up to this much earlier."""

LOST_S = 3.0
"""Longer than a node lets a request wait."""

BULK_BYTES = 1_024
"""Smaller frames do not fill a link."""

BUDGET_COST_PER_S = 64
"""In the costs of `load.py`: 128 KiB, or as many small requests."""


class Probes:
    """What the answered probes of one connection show. All times are the sender's."""

    __slots__ = ("_clear_at", "_slow")

    def __init__(self) -> None:
        self._clear_at = -FOREVER
        self._slow: tuple[float, float] | None = None
        """When a slow probe was sent and answered."""

    def on_response(self, sent_at: float, now: float) -> None:
        """A slow probe may have reached the node together with the requests before it, and be
        answered first. So it counts only once another has made the round trip after it."""
        if self._slow is not None:
            slow_sent_at, answered_at = self._slow
            if sent_at < answered_at + SERVICE_S:
                return
            self._clear_at, self._slow = max(self._clear_at, slow_sent_at), None
        if now - sent_at > SERVICE_S:
            self._slow = (sent_at, now)
        else:
            self._clear_at = max(self._clear_at, sent_at)

    def have_overtaken(self, sent_at: float, flowed_at: float) -> bool:
        """A slow node may respond after a probe, so bulk that moved at `flowed_at` may be that
        response. A probe must overtake it too."""
        responded_by = min(max(sent_at, flowed_at), sent_at + LOST_S)
        return responded_by + SERVICE_S <= self._clear_at


class ResendBudget:
    """A token bucket that holds the budget of one second."""

    def __init__(self) -> None:
        self._full_at = -FOREVER

    def take(self, cost: int, now: float) -> bool:
        owed_s = max(0.0, self._full_at - now) + cost / BUDGET_COST_PER_S
        if owed_s > 1:
            return False
        self._full_at = now + owed_s
        return True
