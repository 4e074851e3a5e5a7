"""The rows that a durable cache will evict next. Only a leader has any: they are not state."""

from __future__ import annotations

from collections import OrderedDict


class Candidates:
    """The oldest rows of one table, of which the home notes reads (`home/second_chances.py`).

    The table removes a key when its row is written, marked as used or deleted. So `sizes` and then
    `following` are always the start of its eviction order.
    """

    __slots__ = ("following", "memory", "read", "sizes")

    def __init__(self) -> None:
        self.sizes: dict[str, int] = {}
        """The memory of each candidate."""
        self.memory = 0
        self.read: OrderedDict[str, None] = OrderedDict()
        """The candidates that were read, and are not yet proposed as used."""
        self.following: dict[str, None] = {}
        """Some rows after the candidates, the oldest last."""

    def add(self, key: str, size: int) -> None:
        self.sizes[key] = size
        self.memory += size

    def on_read(self, key: str) -> None:
        if key in self.sizes:
            self.read[key] = None

    def remove(self, key: str) -> None:
        self.memory -= self.sizes.pop(key, 0)
        self.read.pop(key, None)
        self.following.pop(key, None)
