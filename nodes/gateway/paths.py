"""Parses request targets.

The path is split first and then percent-decoded exactly once. Anything that a proxy or browser
could interpret differently (`.` and `..` segments, control characters, invalid UTF-8) is rejected,
so a name means the same lock for every caller.
"""

from __future__ import annotations

import re
from typing import NamedTuple
from urllib.parse import parse_qsl

from ...clients.arguments import quote_name
from ...protocols.lock.plugin import is_valid_name
from .errors import HttpError

_ESCAPE = re.compile(rb"%([0-9A-Fa-f]{2})")
_STRAY = re.compile(rb"%(?![0-9A-Fa-f]{2})")


class Target(NamedTuple):
    """`resource` is the first path segment. `rest` is the undecoded remainder, or None."""

    resource: str
    rest: str | None
    query: str


def split(target: str) -> Target:
    """Split a request target. Raises `HttpError`."""
    if not target.startswith("/"):
        raise HttpError(400, "BadRequest", "the target must be a path, as in GET /lock/orders/42")
    path, _, query = target.partition("?")
    resource, slash, rest = path[1:].partition("/")
    return Target(resource, rest if slash else None, query)


def name(raw: str) -> str:
    """Decode and validate a name. Raises `HttpError`."""
    decoded = decode(raw)
    if not is_valid_name(decoded) or any(part in (".", "..") for part in decoded.split("/")):
        text = (
            f"{quote_name(decoded)} is not a valid name: use 1 to 255 bytes of UTF-8 without "
            "control characters or the segments . and .."
        )
        raise HttpError(400, "BadName", text)
    return decoded


def decode(raw: str) -> str:
    """Percent-decode once, strictly. Raises `HttpError`."""
    encoded = raw.encode("utf-8", "surrogateescape")
    if _STRAY.search(encoded):
        raise HttpError(400, "BadName", "a percent sign must be followed by two hex digits")
    try:
        return _ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), encoded).decode()
    except UnicodeDecodeError:
        raise HttpError(400, "BadName", "the path is not UTF-8") from None


def parameters(query: str) -> dict[str, str]:
    """Parse a query string. Raises `HttpError` if it is malformed or repeats a parameter."""
    try:
        pairs = parse_qsl(
            query, keep_blank_values=True, strict_parsing=bool(query), errors="strict",
            max_num_fields=16,
        )  # fmt: skip
    except (ValueError, UnicodeError):
        raise HttpError(400, "BadRequest", "the query string is malformed") from None
    found = dict(pairs)
    if len(found) != len(pairs):
        raise HttpError(400, "BadRequest", "a parameter is given twice")
    return found
