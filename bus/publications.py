"""Sequence numbers of published frames, which let subscribers count losses."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

TOPICS_MAX = 10_000
"""Topics tracked. The least recently used one is evicted and restarts at 1."""


class Numbering:
    """The frames a node published, counted by plugin and topic."""

    def __init__(self, limit: int = TOPICS_MAX) -> None:
        self._limit = limit
        self._last: OrderedDict[tuple[str, bytes], int] = OrderedDict()

    def next(self, plugin: str, topic: bytes) -> int:
        """The number of the next frame: 1, 2, …"""
        number = self._last.get((plugin, topic), 0) + 1
        _remember(self._last, (plugin, topic), number, self._limit)
        return number


class Gaps:
    """Tracks received numbers per sender and topic. `lost` counts the missing frames."""

    def __init__(self, limit: int = TOPICS_MAX) -> None:
        self.lost = 0
        self._limit = limit
        self._last: OrderedDict[tuple[str, int, str, bytes], int] = OrderedDict()

    def record(self, sender: str, incarnation: int, plugin: str, topic: bytes, number: int) -> int:
        """Record a frame and return how many were skipped before it. The first frame and a
        restarted sequence skip none."""
        key = (sender, incarnation, plugin, topic)
        last = self._last.get(key)
        _remember(self._last, key, number, self._limit)
        missing = max(0, number - last - 1) if last is not None else 0
        self.lost += missing
        return missing


def _remember(last: OrderedDict[Any, int], key: Any, number: int, limit: int) -> None:
    last[key] = number
    last.move_to_end(key)
    if len(last) > limit:
        last.popitem(last=False)
