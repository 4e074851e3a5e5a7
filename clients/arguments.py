"""Argument checks. They raise the same exceptions as `threading` and `queue`."""

from __future__ import annotations

import inspect
import threading
from datetime import timedelta
from typing import TypeAlias

from ..protocols.lock.plugin import is_valid_name
from .config import parsing
from .errors import BadName

Duration: TypeAlias = float | timedelta | str
"""Seconds, a `timedelta`, or a string with a unit such as "50ms"."""

SECONDS_MAX = 366 * 86_400.0
LEASE_MIN_S, LEASE_MAX_S = 0.001, 12 * 3_600.0


def quote_name(name: str) -> str:
    """A name for an error message. One that is too long to be valid is shortened."""
    return repr(name) if len(name) <= 255 else f"{name[:40]!r}... ({len(name)} characters)"


def check_name(name: str, kind: str = "lock") -> None:
    """Raise TypeError or `BadName` for an invalid name."""
    if not isinstance(name, str):
        raise TypeError(f"a {kind} name must be a string, not {name!r}")
    if not is_valid_name(name):
        raise BadName(
            f"{quote_name(name)} is an invalid name: use 1 to 255 bytes of UTF-8 without control "
            "characters, not . or .."
        )


def check_key(key: str) -> None:
    """A partition key is any string that encodes as UTF-8. Raises TypeError or `BadName`."""
    if not isinstance(key, str):
        raise TypeError(f"a key must be a string, not {key!r}")
    try:
        key.encode()
    except UnicodeEncodeError:
        text = f"{quote_name(key)} is not a valid key: it cannot be encoded as UTF-8"
        raise BadName(text) from None


def to_seconds(duration: Duration) -> float:
    if isinstance(duration, str):
        try:
            return parsing.duration(duration, unit=None)
        except ValueError as error:  # `threading` raises TypeError for a string
            raise TypeError(f"{duration!r} {error}; give seconds as a number") from None
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def check_timeout(blocking: bool, timeout: Duration) -> float:
    """Validate arguments as `threading.Lock.acquire` does, and return the seconds."""
    if timeout == -1:  # only the number means "no limit"
        return -1
    if not blocking:
        raise ValueError("can't specify a timeout for a non-blocking call")
    seconds = to_seconds(timeout)
    if seconds > threading.TIMEOUT_MAX:
        raise OverflowError(f"timeout value is too large; the limit is {threading.TIMEOUT_MAX} s")
    if not seconds >= 0:
        raise ValueError("timeout value must be a non-negative number")
    return seconds


def timeout_limit(timeout: Duration | None) -> float:
    """Normalize a timeout: None becomes -1 (no limit) and a negative value becomes 0, as in
    `threading.Event.wait`. Raises OverflowError."""
    return -1 if timeout is None else check_timeout(True, max(to_seconds(timeout), 0.0))


def check_seconds(what: str, duration: Duration) -> float:
    """Require a duration from 0 seconds to a year, and return the seconds."""
    seconds = to_seconds(duration)
    if not 0 <= seconds <= SECONDS_MAX:
        limit = f"{SECONDS_MAX:.0f} (366 days)"
        raise ValueError(f"{what} must be a number of seconds from 0 to {limit}, not {duration!r}")
    return seconds


def check_lease(what: str, duration: Duration) -> float:
    seconds = to_seconds(duration)
    if not LEASE_MIN_S <= seconds <= LEASE_MAX_S:
        raise ValueError(f"{what} must be from {LEASE_MIN_S:g} s to 12 hours, not {duration!r}")
    return seconds


def wait_of(block: bool, timeout: Duration | None) -> float | None:
    """Return how long `queue.Queue` would wait; None means no limit."""
    if not block:
        return 0.0
    seconds = None if timeout is None else to_seconds(timeout)
    if seconds is not None and not seconds >= 0:
        raise ValueError("'timeout' must be a non-negative number")
    return seconds


def refuse_awaitable(result: object, whose: str) -> None:
    """Raise TypeError if a callback of the sync client returned something to await."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"{whose} must be a plain function; use AsyncClient for coroutines")
