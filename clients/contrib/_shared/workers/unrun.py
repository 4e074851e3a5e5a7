"""The tasks that never run: duplicates, and those that were cancelled or replaced.

A put with `if_exists="keep"` does not tell whether it has stored its message. But the sender must
know that, or it would wait for the result of a task that does not exist.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ....errors import KeyExists
from ....queues.queue import AsyncQueue, Queue
from ....queues.views import PeekedMessage
from .cancellations import Cause
from .jobs import Put


class TaskCancelled(Exception):
    """The result of a task that was cancelled or replaced, and of its pipeline's later steps."""

    @classmethod
    def because(cls, cause: Cause) -> TaskCancelled:
        return cls(f"the task was {cause} before it finished, and does not run again")


def is_sent_again(queue: Queue, key: object, has_its_id: Callable[[PeekedMessage], bool]) -> bool:
    """Whether the task that now has a cancelled one's key also has its id, and so its result."""
    if not (key and isinstance(key, str) and (newest := queue.find(key=key, started=True))):
        return False
    try:
        return has_its_id(newest)
    except Exception:  # It is another program's.
        return False


def put_or_find(put: Put, queue: Queue, may_repeat: bool) -> Callable[[], PeekedMessage | None]:
    """Return a call that sends `put`, or returns the message that holds its key."""
    send = put._replace(if_exists="raise").to(queue, may_repeat)

    def call() -> PeekedMessage | None:
        while True:
            try:
                send()
                return None
            except KeyExists as error:
                if holder := queue.find(error.id):  # Otherwise the key is free by now.
                    return holder

    return call


def put_or_find_async(
    put: Put, queue: AsyncQueue, may_repeat: bool
) -> Callable[[], Awaitable[PeekedMessage | None]]:
    """As `put_or_find`, on an event loop."""
    send = put._replace(if_exists="raise").to(queue, may_repeat)

    async def call() -> PeekedMessage | None:
        while True:
            try:
                await send()
                return None
            except KeyExists as error:
                if holder := await queue.find(error.id):
                    return holder

    return call


def not_stored(holder_id: str) -> KeyExists:
    """Return the error that is the result of a duplicate's own id."""
    return KeyExists(f"the task was not stored, because task {holder_id} has its key; read that")


def held_by_other(holder: PeekedMessage) -> KeyExists:
    """Return the error for a send whose key is taken by another program's message."""
    error = KeyExists(f"another program's message {holder.id} has the task's key; cancel it")
    error.detail = (holder.id,)
    return error
