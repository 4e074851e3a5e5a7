"""Changes a cached value atomically, by compare-and-set."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from ...cache.cache import Cache
from ...core.policy import RetryPolicy

CONFLICT = RetryPolicy(0.01, max_s=0.5, jitter_from_s=0.0)
JITTER = random.SystemRandom()
"""It differs between forked processes."""


def update(cache: Cache, key: str, change: Callable[[bytes], bytes]) -> bytes:
    """Atomically replace a value with `change(value)` and return it. The key keeps its expiry.

    A missing value is empty. `change` is called again after each conflict with another writer.
    """
    conflicts = 0
    while True:
        try:
            old, version, _ = cache.get_with_meta(key)
        except KeyError:
            old, version = b"", 0
        if (new := change(old)) == old or cache.cas(key, new, version) is not None:
            return new
        # Writers that start together would otherwise all repeat each other's writes.
        time.sleep(CONFLICT.delay(JITTER, conflicts))
        conflicts += 1
