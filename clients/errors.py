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
from .terminal import LAYOUT, escaped

T = TypeVar("T")


class CoterieError(Exception):
    """The base class of coterie's exceptions. It is raised itself for a mistake, such as a call on
    a closed client.

    Follow the error's text.

    ```python
    try:
        queue.put(b"job")
    except coterie.CoterieError as error:
        print(error)
    ```

    Attributes:
        code: The `Code` of a plugin's `Failure`, or None.
        detail: The `detail` of that failure.
    """

    code: Code | None = None
    detail: tuple[str, ...] = ()
    _failed_keys: tuple[str, ...] = ()
    """Of a batch of cache writes, the keys that may not have been written."""

    def __str__(self) -> str:
        """The text may quote another program, and a traceback takes it to a terminal."""
        return escaped(super().__str__(), keep=LAYOUT)


class Timeout(CoterieError, TimeoutError):
    """A wait ran out of time. The client has withdrawn the request, and acquired nothing.

    Wait again, or give up.

    ```python
    try:
        with client.lock("report", timeout=5):
            write_report()
    except coterie.Timeout:
        print("another process has the lock")
    ```
    """


class Unavailable(CoterieError, ConnectionError):
    """The cluster did not respond in time. The call had no effect.

    Repeat it later.

    ```python
    try:
        cache.incr("visits")
    except coterie.Unavailable:
        cache.incr("visits")  # cannot count twice
    ```
    """


class Indeterminate(CoterieError):
    """The cluster did not respond in time, or a batch failed midway. The call may have had its
    effect, or a part of it.

    Repeat it only if that is harmless, as for a `put` with a `dedup_id`.

    ```python
    try:
        queue.put(b"job", dedup_id="job-42")
    except coterie.Indeterminate:
        queue.put(b"job", dedup_id="job-42")  # the id prevents a duplicate
    ```
    """

    _is_effect_lost = False
    """It was a volatile write whose home is gone. If it was applied, its effect is lost."""


class SessionExpired(CoterieError):
    """The client's session ended during the call, and its locks are lost.

    Take them again. The next call opens a new session.

    ```python
    try:
        client.election("scheduler").campaign()
    except coterie.SessionExpired:
        print("the session ended; the next call opens a new one")
    ```
    """


class LockLost(CoterieError, RuntimeError):
    """The lock is no longer held, because its session expired or it was revoked.

    Stop using what it guards, and check the work that you did under it.

    ```python
    try:
        with client.lock("report"):
            write_report()
    except coterie.LockLost:
        print("another process may have written it too")
    ```
    """


class Deadlock(CoterieError):
    """The cluster failed this wait to break a deadlock. If it was a transaction's wait, that has
    lost all its locks. The `with` blocks around the wait keep theirs.

    Leave those blocks, and start again. `Client.run` does that for a transaction.

    ```python
    try:
        with client.lock("a"), client.lock("b"):
            transfer()
    except coterie.Deadlock as error:
        print(error.cycle)
    ```

    Attributes:
        cycle: The `(waiter, holder, lock name)` edges, with the owner ids of `Client.wait_graph`.
            The next edge's waiter is the holder, or is nested in it. The victim is the waiter with
            the highest id.
    """

    cycle: list[tuple[int, int, str]]

    def __init__(self, *args: object, cycle: list[tuple[int, int, str]] | None = None) -> None:
        super().__init__(*args)
        self.cycle = cycle or []


class StaleToken(CoterieError):
    """The fence has seen a higher token, so the lock has had a newer holder.

    Do not write.

    ```python
    try:
        client.fence("report").check(grant.token)
    except coterie.StaleToken:
        print("the lock has had a newer holder")
    ```
    """


class KeyExists(CoterieError):
    """A put with `if_exists="raise"` has stored nothing, because a message with its key waits.

    Use that message, whose id is the error's `id`.

    ```python
    try:
        queue.put(b"export", key="catalog", if_exists="raise")
    except coterie.KeyExists as error:
        print("it already waits as", error.id)
    ```
    """

    @property
    def id(self) -> str:
        """The id of the message that waits."""
        return self.detail[0]


class StaleLease(CoterieError):
    """The message was already settled, or has been delivered again.

    Leave the message alone. If its lease ran out, process messages in a `with` block, or raise
    `visibility`.

    ```python
    try:
        message.ack()
    except coterie.StaleLease:
        print("another consumer may handle it again")
    ```
    """


class TimeLimitExceeded(CoterieError, TimeoutError):
    """A handler was still running at its worker's `time_limit`, so that delivery has failed.

    Add timeouts to the calls in which it hangs, or raise the limit.

    ```python
    queue.redrive(cause="TimeLimitExceeded")  # after you have raised the limit
    ```
    """


class DirtyLost(CoterieError):
    """Local writes of a write-back cache did not reach the cluster, or were not confirmed.

    Write them again.

    ```python
    try:
        cache.flush()
    except coterie.DirtyLost as error:
        print("write these again:", error.keys)
    ```

    Attributes:
        keys: The affected keys, up to 10,000.
    """

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        self.keys: list[str] = []


class Full(CoterieError, queue.Full, asyncio.QueueFull):
    """The queue has reached its `max_length` or `max_bytes`, or a node has no room for the write.

    Let the workers catch up, or free space. The text names the limit.

    ```python
    try:
        queue.put_nowait(b"job")
    except coterie.Full:
        print("the consumers are behind")
    ```
    """


class Empty(CoterieError, queue.Empty, asyncio.QueueEmpty):
    """No message was available in time.

    Wait again.

    ```python
    try:
        message = queue.get(timeout=5)
    except coterie.Empty:
        print("nothing to do")
    ```
    """


class BrokenBarrier(CoterieError, threading.BrokenBarrierError):
    """The barrier was aborted or reset, or a party timed out or lost its session.

    Call `reset` before you use it again.

    ```python
    try:
        barrier.wait(timeout=30)
    except coterie.BrokenBarrier:
        barrier.reset()
    ```
    """


class TooLarge(CoterieError):
    """A value, message or batch exceeds its size limit. It was not stored.

    Split it, or store it elsewhere and pass a reference.

    ```python
    queue.put(bytes(2 * 1024 * 1024))  # raises TooLarge
    ```
    """


class BadName(CoterieError, ValueError):
    """A name or cache key is invalid.

    Use 1 to 255 bytes of UTF-8 without control characters, and not `.` or `..`.

    ```python
    client.lock("")  # raises BadName
    ```
    """


class SettingsDiffer(CoterieError, ValueError):
    """The cache, semaphore or barrier already exists with other settings.

    Pass the stored settings, or use a new name.

    ```python
    client.semaphore("downloads", 4).acquire()
    client.semaphore("downloads", 8).acquire()  # raises SettingsDiffer
    ```
    """


class PermissionDenied(CoterieError, PermissionError):
    """The nodes refuse the client's key file, or no rule of its user allows the call.

    Get a valid key file or the missing rule from an admin.

    ```python
    try:
        client.force_release("report")
    except coterie.PermissionDenied as error:
        print(error)
    ```
    """


class Busy(CoterieError):
    """The client or a node is at a limit. The call had no effect.

    Slow down and repeat it, or make room if the text names a limit.

    ```python
    try:
        queue.put(b"job")
    except coterie.Busy:
        time.sleep(1)  # then put it again
    ```
    """


class Unsupported(CoterieError):
    """The cluster is older than this client, or lacks a plugin. The call had no effect.

    Take the step that the text names, such as `coterie upgrade finish`.

    ```python
    try:
        client.queue("jobs").configure(max_deliveries=3)
    except coterie.Unsupported as error:
        print(error)  # names the step, such as 'coterie upgrade finish'
    ```
    """


class CorruptLog(CoterieError):
    """A node's stored data is damaged.

    Check that node with `coterie wal verify`.

    ```python
    if isinstance(error, coterie.CorruptLog):
        print("check the node with 'coterie wal verify DIR'")
    ```
    """


NO_EFFECT_ERRORS = (Unavailable, Busy)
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
    Code.KEY_EXISTS: KeyExists,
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

CLOSED = "the client is closed; enter it again with `with`, or make a new one"


def error_of(failure: Failure) -> CoterieError:
    """Return the public exception for a failure response."""
    text = REWORDED.get(failure.text) or failure.text or f"the cluster answered {failure.code.name}"
    if failure.code is Code.DEADLOCK:
        edges = zip(*[iter(failure.detail)] * 3, strict=True)
        cycle = [(int(waiter), int(holder), name) for waiter, holder, name in edges]
        return Deadlock(text, cycle=cycle)
    if failure.code is Code.SETTINGS_DIFFER and text.startswith(("the semaphore ", "the barrier ")):
        text += (
            "; it keeps that until every client that used it has closed, so to change it in a "
            "rolling deploy, use a new name"
        )
    error = CLASSES[failure.code](text)
    error.code, error.detail = failure.code, failure.detail
    return error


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
