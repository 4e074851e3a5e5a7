"""Recent lock events, for `Watch`."""

from __future__ import annotations

from collections import deque

from .claims import Claim

EVENTS_MAX = 1_000


class EventLog:
    """`revision` counts all events and is replicated. `recent` is local and not in snapshots."""

    def __init__(self) -> None:
        self.revision = 0
        self.recent: deque[tuple[str, Claim]] = deque(maxlen=EVENTS_MAX)

    def record(self, kind: str, claim: Claim) -> None:
        self.revision += 1
        self.recent.append((kind, claim))
