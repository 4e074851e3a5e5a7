"""How releases 0.7 and 0.8 made a temporary queue permanent: they marked it, and left its expiry.

The mark counts until a declaration makes the queue temporary anew.
"""

from __future__ import annotations

from .....cache.cache import Cache
from ...cluster import stored_name

PERMANENT = b""
"""The other value kept a queue until it was empty, as the sweep now does for all."""


def key_of(queue: str) -> str:
    return stored_name(f"kept/{queue}")


def is_kept(topology: Cache, queue: str) -> bool:
    return bool(topology.get(key_of(queue)) == PERMANENT)
