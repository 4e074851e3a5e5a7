"""Builds and sends a cache's bounded counts. `protocols/mesi/counts.py` has their rules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from ...protocols.mesi import messages as mesi
from ..arguments import Duration, check_flag, check_integer, to_seconds
from .requests import TTL_MAX_S, ttl_us

REFUSED_MAX = 10_000
"""Keys of which a cache object remembers that their last count was refused."""


class Count(NamedTuple):
    """The result of `Cache.count` or `Cache.count_recent`. It is true if it was `counted`.

    `total` is the count afterwards. In a window, `reset` is the seconds until the oldest addition
    leaves, or until a sliding window ends. `previous` is the total of the sliding window before.

    ```python
    visit = cache.count_recent("ada", maximum=2, window=60)
    if not visit:
        print(f"try again in {visit.reset:.0f} s")
    ```
    """

    counted: bool
    total: int
    reset: float = 0.0
    previous: int = 0

    def __bool__(self) -> bool:
        return self.counted


def plain_count(
    name: mesi.Name,
    by: int,
    minimum: int | None,
    maximum: int | None,
    ttl: Duration | None,
    id: bytes | None,
    after: bytes | None,
) -> mesi.Count:
    minimum = mesi.COUNT_MIN if minimum is None else _integer("minimum", minimum)
    maximum = mesi.COUNT_MAX if maximum is None else _integer("maximum", maximum)
    if minimum > maximum:
        raise ValueError(f"no count lies between minimum={minimum} and maximum={maximum}")
    return mesi.Count(
        *name,
        _integer("by", by),
        minimum,
        maximum,
        ttl_us(ttl),
        id=_id("id", id),
        after=_id("after", after),
    )


def recent_count(
    name: mesi.Name, by: int, maximum: int, window: Duration, sliding: bool
) -> mesi.Count:
    if (by := _integer("by", by)) < 0:
        raise ValueError(f"by={by} must not be negative in a window")
    if (maximum := _integer("maximum", maximum)) < 0:
        raise ValueError(f"maximum={maximum} must not be negative in a window")
    if window is None:
        raise TypeError("window must be a duration, not None; use count for a total that stays")
    if not 0 < to_seconds(window) <= TTL_MAX_S:
        raise ValueError(f"window={window!r} must be positive and at most 10 years")
    kind = mesi.SLIDING if check_flag("sliding", sliding) else mesi.MOVING
    return mesi.Count(*name, by, mesi.COUNT_MIN, maximum, ttl_us(window), kind)


def _integer(what: str, number: int) -> int:
    if not mesi.COUNT_MIN <= (number := check_integer(what, number)) <= mesi.COUNT_MAX:
        raise ValueError(f"{what}={number} must fit in a signed integer of 64 bits")
    return number


def _id(what: str, id: bytes | None) -> bytes:
    if id is None:
        return b""
    if not isinstance(id, bytes):
        raise TypeError(f"{what} must be bytes, not {id!r:.100}; encode it")
    if not 0 < len(id) <= mesi.ID_BYTES_MAX:
        raise ValueError(f"{what} must have 1 to {mesi.ID_BYTES_MAX} bytes; hash a longer one")
    return id


class CountSender:
    """After a refusal it reads before it writes, so that a flood of refusals commits nothing.

    The home cannot choose that by itself. If it refused a write without logging it, a delayed copy
    of the request could still be counted.
    """

    def __init__(self) -> None:
        self._refused: dict[str, None] = {}

    async def send(
        self,
        count: mesi.Count,
        read: Callable[[mesi.CheckCount, type[mesi.Counted]], Awaitable[mesi.Counted]],
        write: Callable[[mesi.Count, type[mesi.Counted]], Awaitable[mesi.Counted]],
    ) -> Count:
        result = mesi.Counted(mesi.UNDECIDED)
        if not count.by or (isinstance(count.key, str) and count.key in self._refused):
            result = await read(mesi.CheckCount(count), mesi.Counted)
        if result.outcome == mesi.UNDECIDED:
            result = await write(count, mesi.Counted)
        if result.outcome == mesi.FORGOTTEN:
            raise KeyError(count.after)
        if result.outcome == mesi.REFUSED:
            if len(self._refused) >= REFUSED_MAX:
                self._refused.clear()
            self._refused[count.key] = None
        elif count.by:
            self._refused.pop(count.key, None)
        counted = result.outcome == mesi.COUNTED
        return Count(counted, result.total, result.reset_us / 1e6, result.previous)
