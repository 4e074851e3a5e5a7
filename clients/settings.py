"""Client settings, validated before any socket or thread exists."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence

import msgspec

from .arguments import Duration, to_seconds
from .config import parsing
from .config.key_files import KeyFile, KeyPath, find
from .default_endpoints import default_endpoints

TTL_MIN_S, TTL_MAX_S = 1.0, 3_600.0
NAME_BYTES_MAX = 255


class Settings(msgspec.Struct, frozen=True):
    """The validated arguments of `Client` and `AsyncClient`."""

    endpoints: tuple[str, ...]
    name: str | None
    session_ttl: float
    timeout: float
    keys: KeyFile | None = None
    has_default_endpoints: bool = False


def settings(
    endpoints: str | Sequence[str] | None,
    name: str | None,
    session_ttl: Duration,
    timeout: Duration,
    keys: KeyPath | None,
) -> Settings:
    """Check the arguments of a client. Raises ValueError or TypeError."""
    key_file, is_default = find(keys), endpoints is None
    if endpoints is None and key_file is not None and not os.environ.get("COTERIE_ENDPOINTS"):
        endpoints = key_file.endpoints() or None
    session_ttl, timeout = to_seconds(session_ttl), to_seconds(timeout)
    if not TTL_MIN_S <= session_ttl <= TTL_MAX_S:
        raise ValueError(f"session_ttl must be from 1 second to 1 hour, not {session_ttl!r}")
    if not (timeout > 0 and math.isfinite(timeout)):
        raise ValueError(f"timeout must be a positive number of seconds, not {timeout!r}")
    if not isinstance(name, str | None):
        raise TypeError(f"name must be a string, not {name!r}")
    if name and (not name.isprintable() or len(name.encode()) > NAME_BYTES_MAX):
        raise ValueError(f"name must be printable and at most {NAME_BYTES_MAX} bytes long")
    if name and parsing.has_placeholder(name):
        raise ValueError(f"name {name!r} {parsing.PLACEHOLDER}")
    return Settings(
        _endpoints(endpoints), name, float(session_ttl), float(timeout), key_file, is_default
    )


def _endpoints(given: str | Sequence[str] | None) -> tuple[str, ...]:
    if given is None:
        given = os.environ.get("COTERIE_ENDPOINTS") or default_endpoints()
    return parsing.endpoints(given)
