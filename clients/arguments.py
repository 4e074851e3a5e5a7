"""Argument checks. They raise the same exceptions as `threading` and `queue`."""

from __future__ import annotations

import inspect
import operator
import threading
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, TypeAlias

from ..protocols.checking import is_valid_name
from .config import parsing
from .errors import BadName, CoterieError

Duration: TypeAlias = float | timedelta | str
"""Seconds, a `timedelta`, or a string with a unit such as "50ms"."""

SECONDS_MAX = 366 * 86_400.0
LEASE_MIN_S, LEASE_MAX_S = 0.001, 12 * 3_600.0


class WrongType(CoterieError, TypeError):
    """An argument has the wrong type. A program may catch it as either base class."""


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


def check_integer(what: str, number: Any, next_step: str = "convert it with int()") -> int:
    try:
        return operator.index(number)
    except TypeError:
        if number is None:
            next_step = "give a number"
        elif isinstance(number, str) and (count := parsing.abbreviated(number)):
            next_step = f"write {count}"
        raise WrongType(f"{what} must be an integer, not {number!r:.100}; {next_step}") from None


def check_string(what: str, text: object, next_step: str) -> None:
    if not isinstance(text, str):
        raise WrongType(f"{what} must be a string, not {text!r:.100}; {next_step}")


def check_many(method: str, what: str, items: object) -> None:
    """Refuse one item in place of several. A string would be split into its characters."""
    is_iterable = isinstance(items, Iterable) or hasattr(items, "__getitem__")
    if isinstance(items, (str, bytes, bytearray, memoryview)) or not is_iterable:
        raise TypeError(
            f"{method} takes a list of {what}, not {items!r:.100}; put a single one in a list"
        )


def check_mapping(what: str, mapping: object) -> None:
    if not hasattr(mapping, "items"):
        raise TypeError(f"{what} must be a mapping, not {type(mapping).__name__}; pass a dict")


def check_flag(what: str, flag: object, next_step: str = "pass True or False") -> bool:
    """Refuse a string that does not mean yes, such as "false" from the environment: it is true."""
    if flag and isinstance(flag, str) and parsing.clean(flag).lower() not in parsing.YES:
        raise TypeError(f"{what}={flag!r} would count as true; {next_step}")
    return bool(flag)


def check_blocking(what: str, blocking: object) -> None:
    """Refuse a timeout in the place of `blocking`, as in `get(5)`, which would set no limit."""
    next_step = "pass True or False, and name other arguments, as in timeout=5"
    if isinstance(blocking, str):
        check_flag(what, blocking, next_step)
    elif blocking and (blocking != 1 or isinstance(blocking, float)):
        raise ValueError(f"{what}={blocking!r:.100} would count as true; {next_step}")


def to_seconds(duration: Duration) -> float:
    """Return the seconds of a number, a `timedelta` or a string with a unit.

    ```python
    assert coterie.to_seconds("1m30s") == 90
    ```
    """
    if isinstance(duration, (float, int)):
        return duration
    if isinstance(duration, str):
        if doubt := parsing.minutes_or_months(duration):
            raise ValueError(f"{duration!r} {doubt}")
        try:
            return parsing.duration(duration, unit=None)
        except ValueError as error:  # `threading` raises TypeError for a string
            raise TypeError(f"{duration!r} {error}; give seconds as a number") from None
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not hasattr(duration, "__float__"):
        raise TypeError(
            f"{duration!r:.100} is not a duration; give seconds, a timedelta or a string such as "
            "'50ms', or omit the argument"
        )
    return float(duration)


def check_timeout(blocking: bool, timeout: Duration) -> float:
    """Validate arguments as `threading.Lock.acquire` does, and return the seconds."""
    if blocking is not True:
        check_blocking("blocking", blocking)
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
    if block is not True:
        check_blocking("block", block)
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
