"""Keeps a lock taken until its timeout, even if the holder's session ends first.

The holder of a lock with a timeout writes its fencing token to a durable key with that TTL. Whoever
gets the coterie lock next also waits until that key is gone or empty.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from ...cache.cache import Cache
from ...cache.requests import TTL_MAX_S
from ...runtime.clock import now

POLL_S = 0.1
"""Only the first waiter polls. The others wait for the coterie lock, which it holds."""

RELEASED_TTL_S = 1.0
"""A release empties the key, because a deletion has no condition."""


def expiry_cache_name(scope: str) -> str:
    """The cache with the keys of the locks that are named `scope/…`."""
    return f"{scope}-locks"


class LockExpiry(NamedTuple):
    """Keeps a lock taken until its timeout, even after its holder has ended.

    It is the key `name` in a cache that evicts nothing. Each call goes through `guard`.
    """

    cache: Cache
    name: str
    guard: Callable[..., Any] = operator.call

    def is_pending(self) -> bool:
        return bool(self._read()[0])

    def holder(self) -> int | None:
        """The token whose timeout is pending."""
        value = self._read()[0]
        return int(value) if value.isdigit() else None

    def take(self, token: int, timeout: float | None, deadline: float) -> float | None:
        """Wait for the previous holder's timeout, and start this one's.

        Return a time at or before that start, or None at the `deadline`.
        """
        while True:
            holder, version = self._read()
            began = now()
            if not holder:
                if not timeout or self._write(b"%d" % token, version, timeout):
                    return began
            elif began >= deadline:
                return None
            else:
                time.sleep(min(POLL_S, deadline - began))

    def is_of(self, token: int) -> bool:
        return self._read()[0] == b"%d" % token

    def extend(self, token: int, left_s: float) -> bool:
        """Return False if the lock is no longer that token's."""
        return self._write_if_held(token, b"%d" % token, left_s)

    def end(self, token: int) -> bool:
        """Return False if the lock is no longer that token's."""
        return self._write_if_held(token, b"", RELEASED_TTL_S)

    def _write_if_held(self, token: int, value: bytes, ttl_s: float) -> bool:
        holder, version = self._read()
        return holder == b"%d" % token and self._write(value, version, ttl_s)

    def _read(self) -> tuple[bytes, int]:
        try:
            entry = self.guard(self.cache.get_with_meta, self.name)
        except KeyError:
            return b"", 0
        return entry.value, entry.version

    def _write(self, value: bytes, version: int, ttl_s: float) -> bool:
        ttl_s = max(1e-6, min(ttl_s, TTL_MAX_S))
        written = self.guard(self.cache.cas, self.name, value, version, ttl_s)
        return written is not None
