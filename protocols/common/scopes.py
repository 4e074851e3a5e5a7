"""Gives each user a range of client ids.

With keys, a node replaces the top 16 bits of every client id and principal with the id of the
authenticated user. Sessions, stored responses, leases and notifications all belong to a client id,
so no user can name another's.
"""

from __future__ import annotations

_BITS = 48
_MASK = (1 << _BITS) - 1

NODE, INITIAL_ADMIN, FIRST_USER, LAST_USER = 1, 2, 3, 0xFFFE

DELEGATED = 0xFFFF << _BITS
"""On a connection with the node key, ids from here on act as a user. The gateway uses them."""

MEMOIZE_PREFIX = "coterie.memoize/"
"""A lock named PREFIX + DIGEST/CACHE falls under the rules of that cache."""


def scoped(user: int, client: int) -> int:
    """Move a client id into a user's range. 0 means "none" and stays 0."""
    return user << _BITS | client & _MASK if client else 0


def scoped_digest(user: int, digest: bytes) -> bytes:
    """Keep a user's idempotency keys apart from those of others."""
    return user.to_bytes(2) + digest


def user_of(client: int) -> int:
    return client >> _BITS


def delegated(user: int, client: int) -> int:
    return DELEGATED | user << 32 | client & 0xFFFF_FFFF


def delegator(client: int) -> int:
    return client >> 32 & 0xFFFF
