"""A congestion window: how much a client may have in flight, in the costs of `common/load.py`.

It grows while it is full and responses are prompt, and halves when they are slow. The excess then
waits in the client, where it loads no node and its outcome is never in doubt.
"""

from __future__ import annotations

from typing import NamedTuple

from ....protocols.errors import OVERLOADED
from ....protocols.plugin import Failure
from ...errors import Busy
from ..policy import LONG_AGO
from ..records import Call

SLOW_S = 0.25
"""A slower response halves the window."""

GROWTH = 0.25
"""Per window of prompt responses."""


class WindowSizes(NamedTuple):
    least: int = 64
    initial: int = 1_024
    most: int = 2_048
    unreserved_bytes: int = 16 << 10
    """What every node lets a client have in flight without a reservation."""


class Window:
    """A call may be sent while the cost in flight is below `size`, so any one call fits."""

    def __init__(self, sizes: WindowSizes) -> None:
        self.size: float = sizes.initial
        self._sizes = sizes
        self._halved_at = LONG_AGO

    def on_response(self, cost: int, sent_at: float, slow_s: float, now: float) -> None:
        if now - sent_at <= slow_s:
            self.size = min(self.size + GROWTH * cost, self._sizes.most)
        elif sent_at >= self._halved_at:  # earlier requests say nothing about the present size
            self.halve(now)

    def halve(self, now: float) -> None:
        self.size = max(self.size / 2, self._sizes.least)
        self._halved_at = now


def awaits_other_copy(call: Call, failure: Failure) -> bool:
    """Note a refusal for overload. A retry beside a waiting copy would keep the outcome open."""
    call.overloaded = OVERLOADED in failure.detail
    return call.overloaded and call.copies > 0


def held_too_long(seconds: float) -> Busy:
    return Busy(
        f"the request was not sent, because this client's requests have waited for {seconds:.1f} s "
        "at an overloaded cluster; send less at once, or retry later"
    )
