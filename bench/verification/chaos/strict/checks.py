"""Calls whose results are known in advance, so that a long run needs no history.

Each raises `Violated`, or the client's own error, and leaves the data such that the next call can
succeed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from .....clients.cache.cache import Cache
from .....clients.errors import DirtyLost, Empty, LockLost, SessionExpired, StaleLease
from .....clients.sync import Client

ERROR = "error"
LOST_LOCK = "lost lock"
REDELIVERY = "redelivery"
LOST_MESSAGE = "lost message"
LOST_WRITE_BACK = "lost write-back"
VOLATILE_MISS = "volatile miss"
WRONG_VALUE = "wrong value"
GROWTH = "growth"

WAIT_S = 30.0
"""The limit of a wait for a lock or a message. All other calls have the default timeout."""

SLOTS = 24
"""Clients take turns at this many locks, each of which guards a key in every kind of cache."""

COUNTERS = "counters"
DURABLE = "durable"
VOLATILE = "volatile"
WRITE_BACK = "write-back"


class Violated(Exception):
    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.kind = kind


def kind_of(error: BaseException) -> str:
    if isinstance(error, Violated):
        return error.kind
    if isinstance(error, LockLost | SessionExpired):
        return LOST_LOCK
    if isinstance(error, StaleLease):
        return REDELIVERY
    return LOST_WRITE_BACK if isinstance(error, DirtyLost) else ERROR


def expect_value(cache: str, key: str, value: bytes | None, expected: bytes) -> None:
    if value == expected:
        return
    kind = WRONG_VALUE
    if cache == WRITE_BACK:
        kind = LOST_WRITE_BACK
    elif cache == VOLATILE and value is None:
        kind = VOLATILE_MISS
    raise Violated(kind, f"{key} of the {cache} cache is {value!r:.40}, not {expected!r:.40}")


def slot_key(slot: int) -> str:
    return f"slot/{slot}"


def line_key(line: int) -> str:
    return f"line/{line}"


def line_value(key: str) -> bytes:
    return key.encode().ljust(100, b".")


def open_caches(client: Client, durable_lines: int, volatile_lines: int) -> dict[str, Cache]:
    return {
        DURABLE: client.cache(DURABLE, near=durable_lines + SLOTS),
        VOLATILE: client.cache(VOLATILE, near=volatile_lines + SLOTS, durable=False),
        WRITE_BACK: client.cache(WRITE_BACK, near=100, write_back=True),
    }


def take_turn(client: Client, caches: dict[str, Cache], slot: int) -> None:
    """Under the slot's lock, each cache must have what the previous holder wrote."""
    key = slot_key(slot)
    with client.lock(key, timeout=WAIT_S):
        turn = client.cache(COUNTERS).incr(key)
        values = {name: cache.get(key) for name, cache in caches.items()}
        # This makes the client the line's owner, so that the next write stays dirty.
        caches[WRITE_BACK].set(key, b"overwritten")
        for cache in caches.values():
            cache.set(key, b"%d" % turn)
    for name, value in values.items():
        expect_value(name, key, value, b"%d" % (turn - 1))


def read_lines(name: str, cache: Cache, keys: Sequence[str]) -> None:
    values = cache.get_many(keys)
    wrong = [key for key in keys if values.get(key) != line_value(key)]
    if wrong:
        cache.set_many({key: line_value(key) for key in wrong})
        expect_value(name, wrong[0], values.get(wrong[0]), line_value(wrong[0]))


class Numbered:
    """The messages of a queue that has one producer and one consumer, so they arrive in order."""

    def __init__(self, queue: str, body_bytes: int = 100) -> None:
        self.queue = queue
        self.sent = 0
        self.received = 0
        self._body_bytes = body_bytes

    def _body(self, number: int) -> bytes:
        head = b"%d " % number
        return head + hashlib.shake_128(head).hexdigest(self._body_bytes // 2).encode()

    def next_body(self) -> bytes:
        self.sent += 1
        return self._body(self.sent)

    def check(self, body: bytes, deliveries: int) -> None:
        number = int(body.partition(b" ")[0])
        expected = self.received + 1
        self.received = max(self.received, number)
        what = f"message {number} of {self.queue}"
        if deliveries != 1 or number < expected:
            raise Violated(REDELIVERY, f"{what} came in delivery {deliveries}; {expected} was due")
        if number > expected:
            raise Violated(LOST_MESSAGE, f"{what} came, but {expected} was due")
        if body != self._body(number):
            raise Violated(WRONG_VALUE, f"{what} has another body")


def pass_message(client: Client, numbered: Numbered) -> None:
    """Put a message and take the oldest, so that the queue keeps its length."""
    queue = client.queue(numbered.queue)
    queue.put(numbered.next_body())
    try:
        message = queue.get(timeout=WAIT_S)
    except Empty:
        raise Violated(LOST_MESSAGE, f"{numbered.queue} delivered none in {WAIT_S:g} s") from None
    message.ack()
    numbered.check(message.body, message.deliveries)
