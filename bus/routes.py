"""A client's routing id carries its name, so the nodes learn it without a request."""

from __future__ import annotations

import secrets

_PREFIX = b"client"
_RANDOM_BYTES = 16
_NAME_BYTES_MAX = 200
"""A routing id has at most 255 bytes."""


def named_route(name: str) -> bytes:
    """A new routing id. It must not be reused: a ROUTER ignores a second connection with it."""
    encoded = name.encode(errors="replace")[:_NAME_BYTES_MAX]
    return _PREFIX + secrets.token_bytes(_RANDOM_BYTES) + encoded


def name_of(route: bytes) -> str:
    """The printable part of the name in a routing id, or "" if it has none."""
    if not route.startswith(_PREFIX):
        return ""
    name = route[len(_PREFIX) + _RANDOM_BYTES :].decode(errors="ignore")
    return "".join(filter(str.isprintable, name))
