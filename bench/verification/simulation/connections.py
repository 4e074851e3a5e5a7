"""What a node's kernel would report about its connections to its peers.

| Fault                 | The connection                                                 |
|-----------------------|----------------------------------------------------------------|
| The process ends      | closes at once                                                 |
| The power fails       | stays open until TCP gives up, or until the node is back       |
| The process is paused | stays open                                                     |
| The link is cut       | stays open until TCP gives up, or is reset as by a firewall    |

This does not decide which frames arrive, so a node's view can be wrong either way.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable

from .scheduler import Scheduler

HALF_OPEN_S = 3.0
"""When TCP gives up; see `bus/zeromq/options.py`."""


class Connections:
    """`reset_share` of the cuts close their connection at once. `on_closed` gets a node and the
    peer that its connection led to."""

    def __init__(
        self,
        scheduler: Scheduler,
        source: random.Random,
        reset_share: float,
        on_closed: Callable[[str, str], None],
    ) -> None:
        self._on_closed = on_closed
        self._scheduler = scheduler
        self._random = source
        self._reset_share = reset_share
        self._started_s: dict[str, float] = {}
        self._closes_s: dict[str, float] = {}
        self._outages: dict[tuple[str, str], tuple[float, float]] = {}
        """By pair, from when until when its latest cut keeps the connection closed."""

    def on_start(self, node: str) -> None:
        self._started_s[node] = self._scheduler.now
        self._closes_s[node] = math.inf

    def on_end(self, node: str, *, power: bool) -> None:
        self._closes_s[node] = self._scheduler.now + (HALF_OPEN_S if power else 0.0)
        for other in self._started_s:
            self._scheduler.at(self._closes_s[node], self._on_closed, other, node)

    def on_cut(self, sender: str, to: str, until: float) -> None:
        reset = self._random.random() < self._reset_share
        closes_s = self._scheduler.now + (0.0 if reset else HALF_OPEN_S)
        if closes_s < until:
            self._outages[sender, to] = (closes_s, until)
            self._scheduler.at(closes_s, self._on_closed, sender, to)

    def heal(self) -> None:
        self._outages.clear()

    def age_s(self, node: str, peer: str) -> float | None:
        """As `NodeSockets.oldest_connection_age_s` on `node`."""
        now = self._scheduler.now
        if now >= self._closes_s.get(peer, 0.0):
            return None
        opened_s = max(self._started_s[node], self._started_s[peer])
        closes_s, reopens_s = self._outages.get((node, peer), (0.0, 0.0))
        if now >= closes_s:
            opened_s = max(opened_s, reopens_s)
        return now - opened_s if now >= opened_s else None
