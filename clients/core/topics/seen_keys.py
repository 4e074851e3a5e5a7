"""Recognizes a message that was published again under its idempotency key.

Topics have no log, and their leaders share no state. So each subscriber drops the repeats.
"""

from __future__ import annotations

from collections import OrderedDict

KEPT_S = 300.0
KEYS_MAX = 50_000


class SeenKeys:
    def __init__(self) -> None:
        self._expiries: OrderedDict[tuple[str, bytes], float] = OrderedDict()

    def add(self, key: tuple[str, bytes], now: float) -> bool:
        """Return whether the key is new."""
        expiries = self._expiries
        while expiries and (len(expiries) > KEYS_MAX or next(iter(expiries.values())) <= now):
            expiries.popitem(last=False)
        if key in expiries:
            return False
        expiries[key] = now + KEPT_S
        return True
