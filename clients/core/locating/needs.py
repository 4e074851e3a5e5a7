"""Tells the driver how soon the client must hear from a node.

The driver asks only about nodes that do not respond, and tries other ways to them within that time
(`bus/liveness/failover.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeAlias

from ..policy import NEVER
from ..records import Call
from .discovery import Discovery

Need: TypeAlias = tuple[str | None, float]
"""An endpoint, or None if it may be any, and the time by which it must respond."""


def due_at(calls: Iterable[Call], timeout_s: float, now: float) -> float:
    """When the first of these calls times out. One that outlasts the timeout gets another."""
    earliest = NEVER
    for call in calls:
        at = min(call.submitted_at + timeout_s, call.deadline or NEVER)
        earliest = min(earliest, at if at > now else now + timeout_s)
    return earliest


class Needs:
    def __init__(self, discovery: Discovery, timeout_s: float) -> None:
        self.sources: list[Callable[[float, float], Iterable[Need]]] = []
        """Called with the client's timeout and the time."""
        self._discovery = discovery
        self._timeout_s = timeout_s

    def time_left_s(self, endpoint: str, now: float) -> float:
        """Infinite if nothing waits for this endpoint. In a search, any node may be the leader."""
        is_searching = self._discovery.next_at != NEVER
        earliest = now + self._timeout_s if is_searching else NEVER
        for source in self.sources:
            for needed, at in source(self._timeout_s, now):
                if is_searching or needed in (endpoint, None):
                    earliest = min(earliest, at)
        return earliest - now
