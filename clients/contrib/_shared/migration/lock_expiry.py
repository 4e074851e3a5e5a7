"""Honours the Django locks with a timeout that 0.9 took.

Such a holder wrote its fencing token to a durable key with that TTL, because its coterie lock ends
with its session. Whoever gets the coterie lock next also waits until that key is gone or empty.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from ....cache.cache import Cache
from ....runtime.clock import now

POLL_S = 0.1
"""Only the first waiter polls. The others wait for the coterie lock, which it holds."""

RELEASED_TTL_S = 1.0
"""A release empties the key, because a deletion has no condition."""


def expiry_cache_name(scope: str) -> str:
    """The cache with the keys of the locks that are named `scope/…`."""
    return f"{scope}-locks"


class LockExpiry(NamedTuple):
    """The key `name` in a cache that evicts nothing. Each call goes through `guard`."""

    cache: Cache
    name: str
    guard: Callable[..., Any] = operator.call

    def is_pending(self) -> bool:
        return bool(self._read()[0])

    def holder(self) -> int | None:
        """The token whose timeout is pending."""
        value = self._read()[0]
        return int(value) if value.isdigit() else None

    def wait(self, deadline: float) -> bool:
        """Wait for the previous holder's timeout. Return False at the `deadline`."""
        while self.is_pending():
            if (left_s := deadline - now()) <= 0:
                return False
            time.sleep(min(POLL_S, left_s))
        return True

    def end(self, token: int) -> None:
        holder, version = self._read()
        if holder == b"%d" % token:
            self.guard(self.cache.cas, self.name, b"", version, RELEASED_TTL_S)

    def _read(self) -> tuple[bytes, int]:
        try:
            entry = self.guard(self.cache.get_with_meta, self.name)
        except KeyError:
            return b"", 0
        return entry.value, entry.version
