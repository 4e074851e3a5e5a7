"""Parses request targets.

The path is split first and then percent-decoded exactly once. Anything that a proxy or browser
could interpret differently (`.` and `..` segments, control characters, invalid UTF-8) is rejected,
so a name means the same lock for every caller.
"""

from __future__ import annotations

import re
from functools import lru_cache
from urllib.parse import unquote_plus

import msgspec

from ....clients.arguments import quote_name
from ....protocols.lock.plugin import is_valid_name
from .errors import HttpError

_ESCAPE = re.compile(rb"%([0-9A-Fa-f]{2})")
_STRAY = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_DOTS = frozenset((".", ".."))
PARAMETERS_MAX = 16
NAMES_CACHED = 256
"""Names recur: a release follows each acquire, and a queue gets many requests."""

LOCK_VERBS = frozenset((
    "acquire", "lock", "trylock", "try", "take", "obtain", "claim", "hold", "wait", "shared",
    "exclusive", "release", "unlock", "free", "extend", "renew", "refresh", "keepalive",
    "heartbeat", "status", "holder", "holders", "owner",
))  # fmt: skip
KEY_VERBS = frozenset((
    "get", "set", "put", "delete", "del", "ttl", "expire", "touch", "incr", "increment", "decr",
    "cas",
))  # fmt: skip
_LEADING_VERBS = frozenset(("acquire", "release", "unlock"))


class Target(msgspec.Struct, frozen=True):
    """`resource` is the first path segment. `rest` is the first path parameter, undecoded."""

    resource: str
    rest: str
    query: str = ""


@lru_cache(maxsize=NAMES_CACHED)
def name(raw: str) -> str:
    """Decode and validate a name. Raises `HttpError`."""
    decoded = decode(raw)
    if not is_valid_name(decoded) or not _DOTS.isdisjoint(decoded.split("/")):
        text = (
            f"{quote_name(decoded)} is not a valid name: use 1 to 255 bytes of UTF-8 without "
            "control characters or the segments . and .."
        )
        raise HttpError(400, "BadName", text)
    return decoded


@lru_cache(maxsize=NAMES_CACHED)
def nested_name(raw: str, verbs: frozenset[str], status: int) -> str:
    """Like `name`, for one that may have plain slashes. Raises `HttpError` with `status` if the
    path looks like a guessed route, such as /lock/report/acquire or /lock/report/."""
    decoded = name(raw)
    if "/" in raw:
        first, *_, last = raw.lower().split("/")
        is_verb = last.replace("-", "").replace("_", "") in verbs
        if not first or not last or is_verb or (first in _LEADING_VERBS and first in verbs):
            text = (
                "no such route: the method says what to do, and only a name follows, without a"
                f" verb or a stray slash. If you mean the name {quote_name(decoded)}, write its"
                " slashes as %2F"
            )
            raise HttpError(status, "NotFound" if status == 404 else "BadName", text)
    return decoded


def decode(raw: str) -> str:
    """Percent-decode once, strictly. Raises `HttpError`."""
    if raw.isascii() and "%" not in raw:
        return raw
    encoded = raw.encode("utf-8", "surrogateescape")
    if _STRAY.search(encoded):
        raise HttpError(400, "BadName", "a percent sign must be followed by two hex digits")
    try:
        return _ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), encoded).decode()
    except UnicodeDecodeError:
        raise HttpError(400, "BadName", "the path is not UTF-8") from None


def parameters(query: str) -> dict[str, str]:
    """Parse a query string. Raises `HttpError` if it is malformed or repeats a parameter."""
    found: dict[str, str] = {}
    is_escaped = "%" in query or "+" in query
    for pair in query.split("&") if query else ():
        key, equals, value = pair.partition("=")
        if not equals or len(found) == PARAMETERS_MAX:
            raise _malformed_query()
        if is_escaped:
            key, value = _unquote(key), _unquote(value)
        if key in found:
            raise HttpError(400, "BadRequest", "a parameter is given twice")
        found[key] = value
    return found


def _unquote(text: str) -> str:
    try:
        return unquote_plus(text, errors="strict")
    except UnicodeError:
        raise _malformed_query() from None


def _malformed_query() -> HttpError:
    return HttpError(400, "BadRequest", "the query string is malformed")
