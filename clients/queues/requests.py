"""What a program asks of a queue, before and after it is asked: arguments and answers.

The law: what `queue.Queue` has is asked with its arguments and answered with its exceptions.
Everything is checked before anything is sent: what callers ask in one turn shares an operation, and
would fail with one that no node can read.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from operator import index
from typing import Any, Generic, Literal, TypedDict, TypeVar, Unpack

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ...protocols.queue.messages import BLOCK, DROP_OLDEST, REJECT, QueueSettings, Row, Settlement
from ..arguments import check_lease, check_name, check_seconds, wait_of
from ..errors import CLOSED, CoterieError, Empty, Full, TooLarge, error_of, result_of
from ..runtime.clock import now
from .core.records import JoinRequest, Lease, PutRequest, Receiver, SettleRequest
from .message import AsyncMessage, Message

M = TypeVar("M", AsyncMessage, Message)
OnFull = Literal["reject", "drop_oldest", "block"]

BODY_BYTES_MAX = 1024 * 1024
HEADERS_MAX, HEADER_BYTES_MAX = 64, 16 * 1024
NAME_BYTES_MAX = 255
MANY_MAX = 10_000
MANY_BYTES_MAX = 4 * 1024 * 1024
GET_MAX = 1_000
"""Messages that one get brings at most."""

UNACKED_MAX = 10_000
"""Messages got by an object and not acked that `task_done` can still name."""

ON_FULL: dict[str, int] = {"reject": REJECT, "drop_oldest": DROP_OLDEST, "block": BLOCK}


class PutOptions(TypedDict, total=False):
    """The further arguments of a put."""

    block: bool
    timeout: float | None
    delay: float
    ttl: float | None
    priority: int
    dedup_id: str | None
    group: str | None
    headers: Mapping[str, str] | None


def settings_of(
    visibility: float,
    max_deliveries: int,
    max_length: int | None,
    max_bytes: int | None,
    on_full: str,
) -> QueueSettings:
    """The settings of a queue as the cluster keeps them. Raises ValueError or TypeError."""
    check_lease("visibility", visibility)
    if max_deliveries < 1:
        raise ValueError("max_deliveries must be 1 or more")
    for name, limit in (("max_length", max_length), ("max_bytes", max_bytes)):
        if limit is not None and limit < 1:
            raise ValueError(f"{name} must be 1 or more, or None for no limit")
    if on_full not in ON_FULL:
        raise ValueError(f"on_full must be one of {', '.join(ON_FULL)}, not {on_full!r}")
    return QueueSettings(
        round(visibility * 1e6),
        index(max_deliveries),
        index(max_length or 0),
        index(max_bytes or 0),
        ON_FULL[on_full],
    )


class Asking(Generic[M]):
    """What both kinds of queue share."""

    def __init__(self, name: str, wish: QueueSettings) -> None:
        check_name(name, "queue")
        self.name = name
        self._wish = wish
        self._unacked: dict[M, object] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _message(self, held: Lease) -> M:
        raise NotImplementedError

    def _taker(self) -> object:
        """Who takes messages now: the thread or task."""
        raise NotImplementedError

    def _got(self, result: list[Lease]) -> list[M]:
        """Messages into the caller's hands."""
        messages: list[M] = []
        unacked = self._unacked
        try:
            taker = self._taker()
            for held in result:
                message = self._message(held)
                messages.append(message)
                unacked[message] = taker
            while len(unacked) > UNACKED_MAX:
                with contextlib.suppress(KeyError, RuntimeError):  # another thread was quicker
                    del unacked[next(iter(unacked))]
        except BaseException:  # interrupted: they go back
            for message in messages:
                unacked.pop(message, None)
            raise
        return messages

    def _is_settled(self, message: Any) -> None:
        self._unacked.pop(message, None)

    def _oldest(self) -> M:
        """The oldest message not acked that this thread or task got from this object."""
        taker = self._taker()
        for message, who in list(self._unacked.items()):
            if who == taker:
                return message
        raise ValueError("task_done() called too many times")

    def _row(
        self,
        body: bytes,
        delay: float,
        ttl: float | None,
        priority: int,
        dedup_id: str | None,
        group: str | None,
        headers: Mapping[str, str] | None,
    ) -> Row:
        if not isinstance(body, bytes):
            body = _bytes_of(body)
        if len(body) > BODY_BYTES_MAX:
            raise TooLarge(
                f"the body has {len(body)} bytes, at most {BODY_BYTES_MAX} are kept; put it where "
                "bytes belong, and its name into the queue"
            )
        wall_us = time.time_ns() // 1000
        plain = ttl is None and dedup_id is None and group is None and headers is None
        if plain and not delay and not priority:
            return Row(body, wall_us=wall_us)
        check_seconds("delay", delay)
        if ttl is not None:
            check_seconds("ttl", ttl)
            if not ttl > 0:
                raise ValueError("ttl must be more than 0 seconds, or None for ever")
        if not -128 <= priority <= 127:
            raise ValueError(f"priority must be from -128 to 127, not {priority!r}")
        return Row(
            body,
            round(delay * 1e6),
            0 if ttl is None else max(1, round(ttl * 1e6)),
            index(priority),
            _short("dedup_id", dedup_id),
            _short("group", group),
            _headers_of(headers),
            wall_us,
        )

    def _putting(
        self, rows: tuple[Row, ...], block: bool, timeout: float | None, whole: bool
    ) -> PutRequest:
        limit = wait_of(block, timeout)
        deadline = None if limit is None or not block else now() + limit
        return PutRequest(
            key=self.name,
            defaults=self._wish,
            rows=rows,
            waits=limit != 0.0,
            deadline=deadline,
            whole=whole,
        )

    def _hand(self, most: int, limit: float | None) -> Receiver:
        return Receiver(
            key=self.name,
            defaults=self._wish,
            max_messages=most,
            nonblocking=limit == 0.0,
            deadline=now() + limit if limit else None,
            waits=True,
        )


def _bytes_of(body: object) -> bytes:
    if isinstance(body, bytearray | memoryview):
        return bytes(body)
    raise TypeError(f"a body is bytes, not {type(body).__name__}; encode it first")


def _short(what: str, text: str | None) -> str:
    if text is None:
        return ""
    if not isinstance(text, str):
        raise TypeError(f"{what} is a string, not {text!r}")
    if not 0 < len(text.encode()) <= NAME_BYTES_MAX:
        raise ValueError(f"{what} has from 1 to {NAME_BYTES_MAX} bytes")
    return text


def _headers_of(headers: Mapping[str, str] | None) -> tuple[tuple[str, str], ...]:
    if not headers:
        return ()
    size = 0
    for name, value in headers.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise TypeError(f"names and values of headers are strings, not {name!r}: {value!r}")
        size += len(name.encode()) + len(value.encode())
    if size > HEADER_BYTES_MAX or len(headers) > HEADERS_MAX:
        raise TooLarge(
            f"{len(headers)} headers of {size} bytes in all; at most {HEADERS_MAX} and "
            f"{HEADER_BYTES_MAX} bytes are kept"
        )
    return tuple(headers.items())


# --- what is asked, for both faces (`faces.py`) ---------------------------------------------------


def put(
    self: Asking[Any],
    body: bytes,
    block: bool = True,
    timeout: float | None = None,
    *,
    delay: float = 0.0,
    ttl: float | None = None,
    priority: int = 0,
    dedup_id: str | None = None,
    group: str | None = None,
    headers: Mapping[str, str] | None = None,
) -> PutRequest:
    """Put a message; its id, once a majority of the replicas has it on disk.

    `delay`: seconds until it can be got; `ttl`: seconds after which it is dropped; `priority`:
    -128 to 127, higher first; `dedup_id`: put twice within five minutes it is put once; `group`:
    messages of one are got in order, one at a time. Raises `Full`; where the queue is `on_full`
    "block", that only when there is no room within `timeout` seconds or, unless `block`, at once.
    Raises `TooLarge`, `Unavailable` (surely not put) or `Indeterminate` (perhaps put).
    """
    row = self._row(body, delay, ttl, priority, dedup_id, group, headers)
    return self._putting((row,), block, timeout, False)


def put_nowait(self: Asking[Any], /, body: bytes, **same: Unpack[PutOptions]) -> PutRequest:
    """Put a message without waiting for room; arguments as of `put`."""
    same["block"] = False
    return put(self, body, **same)


def put_many(
    self: Asking[Any], /, bodies: Iterable[bytes], **same: Unpack[PutOptions]
) -> PutRequest:
    """Put messages, all or none; their ids. At most 10,000 and 4 MiB of them (`TooLarge`). Further
    arguments as of `put`, for each of them."""
    unknown = [name for name in same if name not in _DEFAULTS]
    if unknown:
        raise TypeError(f"put_many() got an unexpected keyword argument {unknown[0]!r}")
    options = {**_DEFAULTS, **same}
    block, timeout = options.pop("block"), options.pop("timeout")
    rows = tuple([self._row(body, **options) for body in bodies])
    if options["dedup_id"] is not None and len(rows) > 1:
        raise ValueError("one dedup_id stands for one message; put them one by one")
    size = sum([len(row.body) for row in rows])
    if rows and rows[0].headers:
        size += len(rows) * sum(len(n) + len(v) for n, v in rows[0].headers)
    if len(rows) > MANY_MAX or size > MANY_BYTES_MAX:
        raise TooLarge(
            f"{len(rows)} bodies of {size} bytes in all; at most {MANY_MAX} and {MANY_BYTES_MAX} "
            "bytes are put at once"
        )
    return self._putting(rows, block, timeout, True)


def put_rows(self: Asking[Any], rows: tuple[Row, ...]) -> PutRequest:
    """Put messages as they are, all or none, without waiting for room."""
    return self._putting(rows, False, None, len(rows) > 1)


def settle(
    self: Asking[Any], message: int, token: int, verb: int, argument_us: int, reason: str
) -> SettleRequest:
    """Say something of a message by its id and token."""
    row = Settlement(message, token, verb, argument_us, reason)
    return SettleRequest(key=self.name, defaults=self._wish, row=row)


_DEFAULTS: dict[str, Any] = {
    "block": True,
    "timeout": None,
    "delay": 0.0,
    "ttl": None,
    "priority": 0,
    "dedup_id": None,
    "group": None,
    "headers": None,
}


def get(self: Asking[Any], block: bool = True, timeout: float | None = None) -> Receiver:
    """The next message, once it is leased to this client. Raises `Empty` if there was none within
    `timeout` seconds or, unless `block`, at once."""
    return self._hand(1, wait_of(block, timeout))


def get_nowait(self: Asking[Any]) -> Receiver:
    """The next message, or `Empty`."""
    return self._hand(1, 0.0)


def get_many(self: Asking[Any], n: int, timeout: float | None = None) -> Receiver:
    """From 1 to `n` messages: what there is once there is one. Raises `Empty` if there was none
    within `timeout` seconds."""
    if n < 1:
        raise ValueError("n must be 1 or more")
    return self._hand(min(index(n), GET_MAX), wait_of(True, timeout))


def get_within(self: Asking[Any], n: int, limit: float | None) -> Receiver:
    """As `get_many`; with a `limit` of 0 only what there is at once."""
    return self._hand(min(n, GET_MAX), limit)


def join(self: Asking[Any]) -> JoinRequest:
    """Wait until the queue is drained, for the whole cluster: nothing ready, delayed or leased."""
    return JoinRequest(key=self.name, defaults=self._wish, waits=True)


# --- and what is answered -------------------------------------------------------------------------


def ids_put(self: Asking[Any], putting: PutRequest, result: Any) -> list[str]:
    """The ids of what was put."""
    if type(result) is tuple:
        return [str(number) for number in result]
    if type(result) is Failure and result.code is Code.FULL:
        raise Full(
            f"the queue {self.name!r} takes no more: {result.text or 'it is full'}; "
            "put less, get faster, or configure(max_length=…, on_full='block')"
        )
    raise unexpected(result)


def id_put(self: Asking[Any], putting: PutRequest, result: Any) -> str:
    """The id of what was put."""
    return ids_put(self, putting, result)[0]


def messages_got(self: Asking[Any], hand: Receiver, result: Any) -> list[Any]:
    """The messages that came."""
    if type(result) is list:
        return self._got(result)
    if type(result) is Failure and result.code is Code.WOULD_BLOCK:
        raise Empty(f"the queue {self.name!r} had nothing to give in time")
    raise unexpected(result)


def message_got(self: Asking[Any], hand: Receiver, result: Any) -> Any:
    """The message that came."""
    return messages_got(self, hand, result)[0]


def settled(self: Asking[Any], settling: SettleRequest, result: Any) -> None:
    """It is settled; raises `StaleLease` if the message was delivered again since."""
    result_of(result)


def joined(self: Asking[Any], draining: JoinRequest, result: Any) -> None:
    """The queue was drained."""
    result_of(result)


def unexpected(result: object) -> BaseException:
    """What a result that is none stands for."""
    if isinstance(result, Failure):
        return error_of(result)
    if isinstance(result, BaseException):
        return result
    return CoterieError(f"the cluster answered {result!r}")


def nothing_left(error: CoterieError) -> bool:
    """True if an iteration is over: it was left, or the client is closed."""
    return type(error) is Empty or str(error) == CLOSED
