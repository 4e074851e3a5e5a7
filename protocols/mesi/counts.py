"""Decides a `Count`. Every backend calls `decide`, for the write and for a `CheckCount`.

A count is a MessagePack array under an ordinary key:

| Kind | Value |
|---|---|
| `PLAIN` | The total, and the ids of the latest additions, newest first |
| `MOVING` | "moving", the total, the time at which the key expires, and the packed additions |
| `SLIDING` | "sliding", the total of the latest window, and that of the one before |

A window tells the time by its key's remaining TTL. That is the only clock that all backends have:
a Redis store has its own, and a volatile value moves between the clocks of its homes. Each new
expiry loses a moment of that time in a store, so a window sets one only a few times per length.
"""

from __future__ import annotations

import struct
from typing import Annotated, Literal, NamedTuple

import msgspec

from ..errors import Code
from ..plugin import Failure
from .messages import (
    COUNT_MAX,
    COUNT_MIN,
    COUNTED,
    FORGOTTEN,
    ID_BYTES_MAX,
    MOVING,
    PLAIN,
    REFUSED,
    SLIDING,
    UNDECIDED,
    Count,
    Counted,
)

IDS_KEPT, IDS_MAX = 64, 1_000
"""The ids that a plain count remembers without `Count.after`, and with it."""

TIMES_EXACT = 1_000
"""A moving window with more additions merges those that share this fraction of its length."""

TIMES_MAX = 2 * TIMES_EXACT + 2

NO_COUNT = Failure(
    Code.MALFORMED, "the value is no count of this kind; delete it, or use another key"
)

_ADDITION = struct.Struct(">qq")
"""A time and an amount."""

_Id = Annotated[bytes, msgspec.Meta(max_length=ID_BYTES_MAX)]
_Total = Annotated[int, msgspec.Meta(ge=0, le=COUNT_MAX)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Additions = Annotated[bytes, msgspec.Meta(max_length=TIMES_MAX * _ADDITION.size)]

_encode = msgspec.msgpack.Encoder().encode
_decode_plain = msgspec.msgpack.Decoder(tuple[int, list[_Id]]).decode
_decode_moving = msgspec.msgpack.Decoder(tuple[Literal["moving"], _Total, _Time, _Additions]).decode
_decode_sliding = msgspec.msgpack.Decoder(tuple[Literal["sliding"], _Total, _Total]).decode


class Change(NamedTuple):
    """A count's result, and the `value` to store, if any. A `ttl_us` of 0 keeps the expiry."""

    result: Counted
    value: bytes | None = None
    ttl_us: int = 0


def decide(count: Count, value: bytes | None, left_us: int) -> Change | Failure:
    """Apply a count to a value, which is None if absent. `left_us` is its TTL, or -1 for none."""
    try:
        change = _RULES[count.kind](count, value, left_us)
    except (msgspec.DecodeError, ValueError, OverflowError, struct.error):
        return NO_COUNT  # Any client may have set the value.
    if not COUNT_MIN <= change.result.total <= COUNT_MAX:
        return NO_COUNT
    if change.value is None and value is not None and left_us < 0 and count.ttl_us:
        # Without an expiry, a count that has reached its bound would refuse for ever.
        return Change(change.result, value, change.ttl_us or count.ttl_us)
    return change


def check(count: Count, value: bytes | None, left_us: int, version: int) -> Counted | Failure:
    """Answer a `CheckCount`."""
    change = decide(count, value, left_us)
    if isinstance(change, Failure):
        return change
    if change.value is not None:
        return Counted(UNDECIDED)
    return msgspec.structs.replace(change.result, version=version)


def _fits(count: Count, total: int) -> bool:
    return count.minimum <= total + count.by <= count.maximum


def _plain(count: Count, value: bytes | None, left_us: int) -> Change:
    total, ids = (0, []) if value is None else _decode_plain(value)
    if count.id and count.id in ids:
        return Change(Counted(COUNTED, total))
    if count.after and count.after not in ids[: IDS_MAX - 1]:
        return Change(Counted(FORGOTTEN, total))
    if not _fits(count, total):
        return Change(Counted(REFUSED, total))
    if not count.by:
        return Change(Counted(COUNTED, total))
    older = ids[: ids.index(count.after) + 1 if count.after else IDS_KEPT - bool(count.id)]
    total += count.by
    stored = total, [count.id, *older] if count.id else older
    return Change(Counted(COUNTED, total), _encode(stored), count.ttl_us)


def _moving(count: Count, value: bytes | None, left_us: int) -> Change:
    window_us, life_us = count.ttl_us, count.ttl_us + count.ttl_us // 4
    total, end_us, additions = (0, 0, b"") if value is None else _decode_moving(value)[1:]
    now_us = end_us - (life_us if left_us < 0 else left_us) if value is not None else 0
    start, oldest_us = 0, now_us
    for at_us, amount in _ADDITION.iter_unpack(additions):
        if at_us + window_us > now_us:
            oldest_us = min(at_us, now_us)
            break
        total -= amount
        start += _ADDITION.size
    reset_us = oldest_us + window_us - now_us
    fits = _fits(count, total)
    if not (fits and count.by):
        result = Counted(COUNTED if fits else REFUSED, total, reset_us if total else 0)
        return Change(result, None, life_us)
    total += count.by
    additions = _append(additions[start:], now_us, count.by, window_us)
    is_ending = value is None or left_us < window_us
    stored = "moving", total, now_us + life_us if is_ending else end_us, additions
    return Change(Counted(COUNTED, total, reset_us), _encode(stored), life_us if is_ending else 0)


def _append(additions: bytes, now_us: int, amount: int, window_us: int) -> bytes:
    """Record an addition. If it merges with the last one, both count from now."""
    length = len(additions) // _ADDITION.size
    if length >= TIMES_EXACT:
        last_us, last_amount = _ADDITION.unpack(additions[-_ADDITION.size :])
        step_us = window_us // TIMES_EXACT + 1
        if last_us // step_us == now_us // step_us or length >= TIMES_MAX:
            merged = _ADDITION.pack(max(last_us, now_us), last_amount + amount)
            return additions[: -_ADDITION.size] + merged
    return additions + _ADDITION.pack(now_us, amount)


def _sliding(count: Count, value: bytes | None, left_us: int) -> Change:
    """The key expires one window after its latest window has ended."""
    window_us = count.ttl_us
    current, previous = (0, 0) if value is None else _decode_sliding(value)[1:]
    is_next = value is not None and 0 <= left_us <= window_us
    if is_next:
        current, previous, reset_us, ttl_us = 0, current, left_us, left_us + window_us
    elif value is None or left_us < 0:
        reset_us, ttl_us = window_us, 2 * window_us
    else:
        reset_us, ttl_us = min(left_us - window_us, window_us), 0
    total = current + previous * reset_us // window_us
    fits = _fits(count, total)
    added = count.by if fits else 0
    if value is None and not added:
        reset_us = 0
    result = Counted(COUNTED if fits else REFUSED, total + added, reset_us, previous)
    # As in `limits` on Redis, any use continues the windows without a gap.
    stored = _encode(("sliding", current + added, previous)) if added or is_next else None
    return Change(result, stored, ttl_us)


_RULES = {PLAIN: _plain, MOVING: _moving, SLIDING: _sliding}
