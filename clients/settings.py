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
    """Empty if they depend on a key file that did not exist yet."""
    name: str | None
    session_ttl: float
    timeout: float
    keys: KeyFile | None = None
    has_default_endpoints: bool = False

    def endpoints_to_connect(self) -> tuple[str, ...]:
        """Return the endpoints, and read a key file that was absent. Raises `KeyFileError`."""
        if self.keys is not None:
            _ = self.keys.current
        return self.endpoints or _endpoints_in(self.keys)


def settings(
    endpoints: str | Sequence[str] | None,
    name: str | None,
    session_ttl: Duration,
    timeout: Duration,
    keys: KeyPath | None,
) -> Settings:
    """Check the arguments of a client. Raises ValueError or TypeError.

    The key file need not exist yet, so that an image's build can import the application.
    """
    key_file, is_default = find(keys, may_appear=True), endpoints is None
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
    found = _endpoints(endpoints, key_file)
    return Settings(found, name, float(session_ttl), float(timeout), key_file, is_default)


def _endpoints(given: str | Sequence[str] | None, key_file: KeyFile | None) -> tuple[str, ...]:
    if given is None:
        given = os.environ.get("COTERIE_ENDPOINTS") or None
    if given is not None:
        return parsing.endpoints(given)
    return () if key_file is not None and key_file.was_absent else _endpoints_in(key_file)


def _endpoints_in(key_file: KeyFile | None) -> tuple[str, ...]:
    listed = () if key_file is None else key_file.endpoints()
    return listed or parsing.endpoints(default_endpoints())
