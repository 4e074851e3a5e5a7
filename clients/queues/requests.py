"""Validates queue arguments and builds wire rows from them.

Calls made in one turn share an operation, so one malformed row would fail the other callers too.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from itertools import islice
from operator import index
from typing import Any, Literal, TypedDict

from msgspec.structs import replace

from ...protocols.queue.bounds import COUNT_MAX, DELAY_MAX_US, is_valid_rate
from ...protocols.queue.messages import (
    ADD,
    BLOCK,
    DROP_OLDEST,
    KEEP,
    NO_OPTIONS,
    RAISE,
    REJECT,
    REPLACE,
    Declaration,
    Row,
    RowOptions,
    SomeSettings,
)
from ..arguments import (
    SECONDS_MAX,
    Duration,
    check_flag,
    check_integer,
    check_lease,
    check_many,
    check_mapping,
    check_seconds,
    to_seconds,
)
from ..core.queues.declarations import Defaults
from ..core.queues.records import FIELDS, Receiver
from ..errors import TooLarge
from ..runtime.host import WallClock

OnFull = Literal["reject", "drop_oldest", "block"]
IfExists = Literal["keep", "replace", "add", "raise"]

BODY_BYTES_MAX = 1024 * 1024
HEADERS_MAX, HEADER_BYTES_MAX = 64, 16 * 1024
NAME_BYTES_MAX = 255
MANY_MAX = 10_000
MANY_BYTES_MAX = 4 * 1024 * 1024
GET_MAX = 1_000
"""Messages returned per receive."""

EXPIRES_UNSEEN = (
    "the message expires within its delay; ttl counts from the put, so you must add the delay to it"
)

_UNIT = re.compile("(sec|second|min|minute|hour|day)s?$")

ON_FULL: dict[str, int] = {"reject": REJECT, "drop_oldest": DROP_OLDEST, "block": BLOCK}
IF_EXISTS: dict[str, int] = {"keep": KEEP, "replace": REPLACE, "add": ADD, "raise": RAISE}

_EPOCH = datetime.fromtimestamp(0, UTC)


class PutOptions(TypedDict, total=False):
    """The optional arguments of `put`."""

    block: bool
    timeout: Duration | None
    delay: Duration
    at: datetime | None
    ttl: Duration | None
    priority: int
    dedup_id: str | None
    group: str | None
    headers: Mapping[str, str] | None
    key: str | None
    if_exists: IfExists


def settings_of(keywords: Mapping[str, Any]) -> SomeSettings:
    """Validate and convert keywords of `Client.queue`. Raises ValueError or TypeError."""
    return SomeSettings(**{field_of(name): _setting(name, keywords[name]) for name in keywords})


def library_declaration(
    passed: Mapping[str, Any],
    defaults: Mapping[str, Any],
    former: Iterable[Mapping[str, Any]] = (),
) -> Declaration:
    """Declare what a library's user has `passed`, and the library's `defaults`.

    The library may have stored its defaults with `Declare` or `Configure`. Such a value is not an
    operator's, so it must not outrank the user's. `former` has further such values.
    """
    check_mapping("defaults", defaults)
    own = settings_of(defaults)
    return Declaration(settings_of(passed), own, former=(own, *map(settings_of, former)))


def field_of(setting: str) -> str:
    if setting not in FIELDS:
        raise TypeError(f"a queue has no setting {setting!r}; it has {', '.join(FIELDS)}")
    return FIELDS[setting]


def _setting(name: str, value: Any) -> Any:
    if name in ("max_rate", "group_rate"):
        return _rate(name, value)
    if name in ("group_order", "keep_cancelled"):
        return check_flag(name, value)
    if name == "visibility":
        return round(check_lease(name, value) * 1e6)
    if name == "on_full":
        if value not in ON_FULL:
            raise ValueError(f"on_full must be one of {', '.join(ON_FULL)}, not {value!r}")
        return ON_FULL[value]
    if name in ("max_deliveries", "group_concurrency"):
        return _count(name, value, "")
    if value is None:
        return 0
    if name != "dead_retention":
        return _count(name, value, ", or None for no limit")
    if not (retention_us := round(check_seconds("dead_retention", value) * 1e6)):
        raise ValueError("dead_retention must be over 0, or None to keep dead letters")
    return retention_us


def _rate(name: str, value: Any) -> str:
    if value is None:
        return ""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a string such as '20/s', or None; not {value!r:.100}")
    if value.rstrip().endswith("M"):
        raise ValueError(f"the 'M' of {value!r:.100} could be minutes or months; use 'm' or 'd'")
    rate = _UNIT.sub(lambda unit: unit[0][0], value.replace(" ", "").lower())
    if not is_valid_rate(rate):
        raise ValueError(
            f"{name} must be a whole number for a period in s, m, h or d, such as '20/s' or "
            f"'100/15m'; not {value!r:.100}"
        )
    return rate


def _count(name: str, value: Any, alternative: str) -> int:
    if check_integer(name, value) < 1:
        raise ValueError(f"{name} must be 1 or more{alternative}")
    if value > COUNT_MAX:
        raise ValueError(f"{name} must be at most {COUNT_MAX}{alternative}")
    return index(value)


def make_receiver(
    name: str, defaults: Defaults, n: int, limit: float | None, now: Callable[[], float]
) -> Receiver:
    """Build a request for up to `n` messages that waits `limit` seconds."""
    if check_integer("n", n) < 1:
        raise ValueError("n must be 1 or more")
    return Receiver(
        key=name,
        defaults=defaults,
        max_messages=min(index(n), GET_MAX),
        nonblocking=limit == 0.0,
        deadline=now() + limit if limit else None,
        waits=True,
    )


def make_row(
    body: bytes,
    delay: Duration = 0.0,
    ttl: Duration | None = None,
    priority: int = 0,
    dedup_id: str | None = None,
    group: str | None = None,
    headers: Mapping[str, str] | None = None,
    wall: WallClock = time,
) -> Row:
    if type(body) is not bytes or len(body) > BODY_BYTES_MAX:
        body = checked_body(body)
    wall_us = wall.time_ns() // 1000
    plain = ttl is None and dedup_id is None and group is None and headers is None
    if plain and not delay and not priority:
        return Row(body, wall_us=wall_us)
    delay = check_delay("delay", delay or 0.0)
    if ttl is not None:
        ttl = check_delay("ttl", ttl)
        if not ttl > 0:
            raise ValueError("ttl must be more than 0 seconds, or None for no expiry")
    priority = check_integer("priority", priority or 0, "use -128 to 127")
    if not -128 <= priority <= 127:
        raise ValueError(f"priority must be from -128 to 127, not {priority!r}")
    return Row(
        body,
        round(delay * 1e6),
        0 if ttl is None else max(1, round(ttl * 1e6)),
        priority,
        identifier("dedup_id", dedup_id),
        identifier("group", group),
        _headers_of(headers),
        wall_us,
    )


def checked_body(body: object) -> bytes:
    checked = body if isinstance(body, bytes) else _bytes_of(body)
    if len(checked) > BODY_BYTES_MAX:
        raise TooLarge(
            f"the body has {len(checked)} bytes; the limit is {BODY_BYTES_MAX}. "
            "Store it elsewhere and enqueue a reference"
        )
    return checked


def check_delay(what: str, duration: Duration) -> float:
    """Require a duration that a message may wait, and return the seconds."""
    seconds = to_seconds(duration)
    if not 0 <= seconds <= DELAY_MAX_US / 1e6:
        raise ValueError(
            f"{what} must be a number of seconds from 0 to 100 years, not {duration!r}"
        )
    is_number = seconds > SECONDS_MAX and not isinstance(duration, timedelta | str)
    if is_number and abs(seconds - time.time()) < 10 * SECONDS_MAX:
        raise ValueError(
            f"{what}={duration!r} looks like a Unix time; give the seconds from now, or use at="
        )
    return seconds


def unix_time_us(at: datetime, now_us: int) -> int:
    """Require a time that a message may wait for. The result is above 0."""
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime, not {at!r:.100}; a duration goes into delay=")
    if at.utcoffset() is None:
        raise ValueError(f"at={at} has no time zone; give it a tzinfo, such as datetime.UTC")
    at_us = (at - _EPOCH) // timedelta(microseconds=1)
    if at_us - now_us > DELAY_MAX_US:
        raise ValueError(f"at must be within 100 years, not {at}")
    return max(1, at_us)


def datetime_of(unix_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=unix_us)


def due_at(row: Row, at: datetime) -> Row:
    """Return a new row with the delay until `at`."""
    if row.delay_us:
        raise ValueError("give either a delay or at, not both")
    return replace(row, delay_us=max(0, unix_time_us(at, row.wall_us) - row.wall_us))


def row_options(key: str | None, if_exists: IfExists = "keep", is_at: bool = False) -> RowOptions:
    if not isinstance(if_exists, str) or if_exists not in IF_EXISTS:
        choices = "'keep' or 'replace', or else 'add' or 'raise'"
        raise ValueError(f"if_exists must be {choices}; not {if_exists!r:.100}")
    if key is None and if_exists != "keep":
        raise ValueError(f"if_exists={if_exists!r} needs a key")
    return RowOptions(identifier("key", key), IF_EXISTS[if_exists], is_at)


def check_deliverable(row: Row) -> None:
    """Refuse a message that could never be delivered."""
    if 0 < row.ttl_us <= row.delay_us:
        raise ValueError(EXPIRES_UNSEEN)


def check_one_body(body: object, block: object) -> None:
    """Refuse `put(a, b)`, which would lose `b`."""
    is_body = type(block) is type(body) or isinstance(block, dict | list | tuple | bytes)
    if block and is_body and not isinstance(block, int | float):
        raise TypeError("put takes one body; use put_many for several, and name other arguments")


def make_rows(
    bodies: Iterable[bytes], options: dict[str, Any], wall: WallClock = time
) -> tuple[Row, ...]:
    """Build the rows of a `put_many` and check its batch limits."""
    unknown = [name for name in options if name not in PutOptions.__annotations__]
    if unknown:
        raise TypeError(f"put_many() got an unexpected keyword argument {unknown[0]!r}")
    at = options.pop("at", None)
    rows: list[Row] = []
    size = 0
    for body in bodies:  # It may be endless.
        if rows and rows[0].dedup_id:
            raise ValueError("a dedup_id identifies one message; put them one by one")
        row = make_row(body, wall=wall, **options)
        rows.append(row if at is None else due_at(row, at))
        size += len(row.body)
        for name, value in row.headers:
            size += len(name) + len(value)
        if len(rows) > MANY_MAX or size > MANY_BYTES_MAX:
            raise TooLarge(
                f"at least {len(rows)} bodies of {size} bytes; the limits are {MANY_MAX} and "
                f"{MANY_BYTES_MAX} bytes. Split the batch"
            )
    if rows:
        check_deliverable(rows[0])
    return tuple(rows)


def options_of_many(
    count: int, keys: Iterable[str | None] | None, if_exists: IfExists, is_at: bool
) -> tuple[RowOptions, ...]:
    """Return the options of each of `count` rows, or nothing if none has any."""
    if keys is None:
        same = row_options(None, if_exists, is_at)
        return () if same == NO_OPTIONS else (same,) * count
    check_many("put_many", "keys", keys)
    given = list(islice(keys, count + 1))
    if len(given) != count:
        raise ValueError(f"put_many needs one key, or None, for each of its {count} bodies")
    code, without_key = row_options("a key", if_exists).if_exists, RowOptions(is_at=is_at)
    options = [
        without_key if key is None else RowOptions(identifier("key", key), code, is_at)
        for key in given
    ]
    if code == RAISE:
        check_distinct(options)
    return tuple(options)


def check_distinct(options: Iterable[RowOptions]) -> None:
    """Refuse a put that would raise `KeyExists` for a message of its own."""
    seen: set[str] = set()
    for one in options:
        if one.if_exists == RAISE and one.key in seen:
            raise ValueError(f"the key {one.key!r} is given twice, with if_exists='raise'")
        seen.add(one.key)


def _bytes_of(body: object) -> bytes:
    if isinstance(body, bytearray | memoryview):
        return bytes(body)
    raise TypeError(
        f"a body must be bytes, not {type(body).__name__}; encode it first, or use codec='json'"
    )


def identifier(what: str, text: str | None) -> str:
    """Check a key, a group or a `dedup_id`. None becomes ""."""
    if text is None:
        return ""
    if not isinstance(text, str):
        raise TypeError(f"{what} must be a string, not {text!r}")
    if not 0 < len(text.encode()) <= NAME_BYTES_MAX:
        raise ValueError(f"{what} must have from 1 to {NAME_BYTES_MAX} bytes")
    return text


def _headers_of(headers: Mapping[str, str] | None) -> tuple[tuple[str, str], ...]:
    if not headers:
        return ()
    check_mapping("headers", headers)
    size = 0
    for name, value in headers.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise TypeError(f"header names and values must be strings, not {name!r}: {value!r}")
        size += len(name.encode()) + len(value.encode())
    if size > HEADER_BYTES_MAX or len(headers) > HEADERS_MAX:
        raise TooLarge(
            f"{len(headers)} headers of {size} bytes; the limits are {HEADERS_MAX} and "
            f"{HEADER_BYTES_MAX} bytes"
        )
    return tuple(headers.items())
