"""Argument checks. They raise the same exceptions as `threading` and `queue`."""

from __future__ import annotations

import inspect
import threading

from ..protocols.lock.plugin import name_is_good
from .errors import BadName

SECONDS_MAX = 366 * 86_400.0
LEASE_MIN_S, LEASE_MAX_S = 0.001, 12 * 3_600.0


def check_name(name: str, kind: str = "lock") -> None:
    """Raise TypeError or `BadName` for an invalid name."""
    if not isinstance(name, str):
        raise TypeError(f"a {kind} name must be a string, not {name!r}")
    if not name_is_good(name):
        raise BadName(
            f"{name!r} is an invalid name: use 1 to 255 bytes of UTF-8 without control characters, "
            "not . or .."
        )


def check_key(key: str) -> None:
    """A partition key is any string that encodes as UTF-8. Raises TypeError or `BadName`."""
    if not isinstance(key, str):
        raise TypeError(f"a key must be a string, not {key!r}")
    try:
        key.encode()
    except UnicodeEncodeError:
        raise BadName(f"{key!r} is not a valid key: it cannot be encoded as UTF-8") from None


def check_timeout(blocking: bool, timeout: float) -> None:
    """Validate arguments as `threading.Lock.acquire` does."""
    if not blocking and timeout != -1:
        raise ValueError("can't specify a timeout for a non-blocking call")
    if timeout > threading.TIMEOUT_MAX:
        raise OverflowError("timeout value is too large")
    if timeout != -1 and not timeout >= 0:
        raise ValueError("timeout value must be a non-negative number")


def timeout_limit(timeout: float | None) -> float:
    """Normalize a timeout: None becomes -1 (no limit) and a negative value becomes 0, as in
    `threading.Event.wait`. Raises OverflowError."""
    if timeout is None:
        return -1
    check_timeout(True, max(timeout, 0.0))
    return max(timeout, 0.0)


def check_seconds(what: str, seconds: float) -> None:
    """Require a duration from 0 seconds to a year."""
    if not 0 <= seconds <= SECONDS_MAX:
        raise ValueError(f"{what} must be a number of seconds from 0 to {SECONDS_MAX:g}")


def check_lease(what: str, seconds: float) -> None:
    if not LEASE_MIN_S <= seconds <= LEASE_MAX_S:
        raise ValueError(f"{what} must be from {LEASE_MIN_S:g} s to 12 hours, not {seconds!r}")


def wait_of(block: bool, timeout: float | None) -> float | None:
    """Return how long `queue.Queue` would wait; None means no limit."""
    if not block:
        return 0.0
    if timeout is not None and not timeout >= 0:
        raise ValueError("'timeout' must be a non-negative number")
    return timeout


def refuse_awaitable(result: object, whose: str) -> None:
    """Raise TypeError if a callback of the sync client returned something to await."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"{whose} must be a plain function; use AsyncClient for coroutines")
