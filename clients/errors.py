"""The public exceptions, and their mapping from wire error codes.

The class says whether the operation took effect: after `Indeterminate` it may have, after
`Unavailable` or a refusal it did not. Classes also derive from the matching standard exception.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from typing import TypeVar

from ..protocols.errors import KINDS, Code
from ..protocols.plugin import Failure

T = TypeVar("T")


class CoterieError(Exception):
    """Base class of coterie's exceptions."""


class Timeout(CoterieError, TimeoutError):
    """A wait timed out. Nothing was acquired and the request was withdrawn."""


class Unavailable(CoterieError, ConnectionError):
    """The cluster did not respond in time. The operation was not applied, so it is safe to
    retry."""


class Indeterminate(CoterieError):
    """The cluster did not respond in time. The operation may or may not have been applied."""


class SessionExpired(CoterieError):
    """The session ended while one of its operations was in flight."""


class LockLost(CoterieError, RuntimeError):
    """The lock is no longer held: its session expired, or it was revoked."""


class Deadlock(CoterieError):
    """This owner was aborted to break a deadlock and has lost all its locks.

    Attributes:
        cycle: The `(waiter, holder, lock name)` edges, with the owner ids of `Client.wait_graph`.
            The victim has the highest id.
    """

    cycle: list[tuple[int, int, str]]

    def __init__(self, *args: object, cycle: list[tuple[int, int, str]] | None = None) -> None:
        super().__init__(*args)
        self.cycle = cycle or []


class StaleToken(CoterieError):
    """The fence has seen a higher token, so the lock has had a newer holder."""


class StaleLease(CoterieError):
    """The message was already settled, or has been redelivered."""


class DirtyLost(CoterieError):
    """Local writes of a write-back cache did not reach the cluster, or were not confirmed.

    Attributes:
        keys: The affected keys, up to 10,000.
    """

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        self.keys: list[str] = []


class Full(CoterieError, queue.Full, asyncio.QueueFull):
    """The queue has reached `max_length` or `max_bytes`."""


class Empty(CoterieError, queue.Empty, asyncio.QueueEmpty):
    """No message was available in time."""


class BrokenBarrier(CoterieError, threading.BrokenBarrierError):
    """The barrier was aborted or reset, or a party timed out or lost its session."""


class TooLarge(CoterieError):
    """A value, message or batch exceeds its size limit. It was not stored."""


class BadName(CoterieError, ValueError):
    """A name must be 1 to 255 bytes of UTF-8 without control characters, not `.` or `..`."""


class SettingsDiffer(CoterieError, ValueError):
    """The name already exists with different settings."""


class PermissionDenied(CoterieError, PermissionError):
    """The cluster does not allow this client to perform the operation."""


class Busy(CoterieError):
    """A client or node reached a resource limit. Retry later."""


class Unsupported(CoterieError):
    """The call needs a newer version on every node. It had no effect."""


class CorruptLog(CoterieError):
    """A node's write-ahead log is damaged."""


NO_RESPONSE_ERRORS = (Unavailable, Indeterminate)
TRANSIENT_ERRORS = (*NO_RESPONSE_ERRORS, Busy)
"""A call that raised one of these may succeed if it is repeated."""

CLASSES: dict[Code, type[CoterieError]] = {
    Code.NOT_LEADER: Unavailable,
    Code.LEADER_LOST: Indeterminate,
    Code.BUSY: Busy,
    Code.MALFORMED: CoterieError,
    Code.BAD_NAME: BadName,
    Code.TOO_LARGE: TooLarge,
    Code.SESSION_EXPIRED: SessionExpired,
    Code.STALE_REQUEST: Indeterminate,
    Code.CANCELLED: CoterieError,
    Code.NOT_HELD: LockLost,
    Code.WOULD_BLOCK: Timeout,
    Code.DEADLOCK: Deadlock,
    Code.STALE_TOKEN: StaleToken,
    Code.UNKNOWN_PLUGIN: CoterieError,
    Code.UNKNOWN_GROUP: Unavailable,
    Code.PERMISSION_DENIED: PermissionDenied,
    Code.SETTINGS_DIFFER: SettingsDiffer,
    Code.CORRUPT_LOG: CorruptLog,
    Code.DISK_FAILED: Unavailable,
    Code.PLUGINS_DIFFER: Unavailable,
    Code.DISK_FULL: Busy,
    Code.STATE_DIVERGED: Unavailable,
    Code.REMOVED: Unavailable,
    Code.BROKEN_BARRIER: BrokenBarrier,
    Code.FULL: Full,
    Code.STALE_LEASE: StaleLease,
    Code.NO_QUEUE: CoterieError,
    Code.NO_STORE: Unavailable,
    Code.STORE_UNSURE: Indeterminate,
    Code.NO_ROOM: Busy,
    Code.UNSUPPORTED: Unsupported,
}

REWORDED = {
    "this partition's cache takes no more; delete some, or set a ttl": (
        "the cache partition has reached its limit of 1 GiB; delete keys, or set a ttl"
    ),
    "too many unfinished operations; wait for some": (
        "the client has reached its limit of 65536 unfinished operations; wait for some"
    ),
    "too many clients at this partition; retry later": (
        "the partition has reached its limit of 65536 clients; retry later"
    ),
}
"""Refusals that omit their limit. Nodes cannot reword them, because they are replicated state."""

CLOSED = "the client is closed; make a new one"


def error_of(failure: Failure) -> CoterieError:
    """Return the public exception for a failure response."""
    text = REWORDED.get(failure.text) or failure.text or f"the cluster answered {failure.code.name}"
    if failure.code is Code.DEADLOCK:
        edges = zip(*[iter(failure.detail)] * 3, strict=True)
        cycle = [(int(waiter), int(holder), name) for waiter, holder, name in edges]
        return Deadlock(text, cycle=cycle)
    return CLASSES[failure.code](text)


def result_of(result: object) -> object:
    """Return a call's result, or raise it if it is a failure."""
    if isinstance(result, Failure):
        raise error_of(result)
    if isinstance(result, BaseException):
        raise result
    return result


def expect(result: object, kind: type[T]) -> T:
    """Return a call's result if it has type `kind`, and raise otherwise."""
    if type(result) is kind:
        return result
    raise unexpected(result)


def unexpected(result: object) -> BaseException:
    """Return the exception for a result that is not the expected success."""
    if isinstance(result, Failure):
        return error_of(result)
    if isinstance(result, BaseException):
        return result
    return CoterieError(f"unexpected response {result!r}; check the client and node versions")


def is_definite(error: BaseException) -> bool:
    """Whether the operation that raised `error` was certainly not applied."""
    codes = [code for code, cls in CLASSES.items() if type(error) is cls]
    return bool(codes) and all(KINDS[code] != "indeterminate" for code in codes)
