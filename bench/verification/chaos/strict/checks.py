"""Calls whose results are known in advance, so that a long run needs no history.

Each raises `Violated`, or the client's own error, and leaves the data such that the next call can
succeed. A call that failed may still take effect. It is reported once, as an error, and later
checks accept both outcomes, so that a timeout does not count as a lost message or a wrong value.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence

from .....clients.cache.cache import Cache
from .....clients.errors import DirtyLost, Empty, LockLost, SessionExpired, StaleLease, Unavailable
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

UNFINISHED_MAX = 16
"""A slot remembers this many unfinished turns."""

OVERWRITTEN = b"overwritten"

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


def record_key(key: str) -> str:
    return f"{key}/finished"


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


class Turn:
    """A turn ends by writing its `record`: its number, and those of earlier turns that did not get
    that far. Any of their writes may have been applied, even late."""

    def __init__(self, key: str, number: int, previous_record: bytes | None) -> None:
        self._key, self._number = key, number
        self._previous, *earlier = map(int, (previous_record or b"0").split())
        self._unfinished = [*earlier, *range(self._previous + 1, number)][-UNFINISHED_MAX:]
        self.value = b"%d" % number
        self.record = b" ".join(b"%d" % one for one in (number, *self._unfinished))

    def check(self, values: Mapping[str, bytes | None]) -> None:
        """`values` is what each cache had when the turn began."""
        possible = [b"%d" % one for one in self._unfinished]
        for name, value in values.items():
            if value not in possible and not (possible and value == OVERWRITTEN):
                expect_value(name, self._key, value, b"%d" % self._previous)
        if self._number != self._previous + 1:
            kind = ERROR if self._unfinished else WRONG_VALUE
            text = f"turn {self._number} of {self._key} began, but {self._previous} finished last"
            raise Violated(kind, text)


def take_turn(client: Client, caches: dict[str, Cache], slot: int) -> None:
    """Under the slot's lock, each cache must have what the previous holder wrote."""
    key, counters = slot_key(slot), client.cache(COUNTERS)
    with client.lock(key, timeout=WAIT_S):
        turn = Turn(key, counters.incr(key), counters.get(record_key(key)))
        values = {name: cache.get(key) for name, cache in caches.items()}
        # This makes the client the line's owner, so that the next write stays dirty.
        caches[WRITE_BACK].set(key, OVERWRITTEN)
        for cache in caches.values():
            cache.set(key, turn.value)
        counters.set(record_key(key), turn.record)
    turn.check(values)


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
        self._doubtful: set[int] = set()
        """Messages that may come late or never, because a call failed. At most one per error."""

    def _body(self, number: int) -> bytes:
        head = b"%d " % number
        return head + hashlib.shake_128(head).hexdigest(self._body_bytes // 2).encode()

    def next_body(self) -> bytes:
        self.sent += 1
        return self._body(self.sent)

    @contextlib.contextmanager
    def putting(self) -> Iterator[bytes]:
        """Gives the body to put."""
        body = self.next_body()
        try:
            yield body
        except Exception:
            self._doubtful.add(self.sent)
            raise

    @contextlib.contextmanager
    def receiving(self) -> Iterator[None]:
        """A failed call may have leased a message, which later ones then overtake."""
        try:
            yield
        except Exception:
            self._doubtful.update(self.due()[:1])
            raise

    def due(self) -> list[int]:
        """The messages that must still come."""
        return [n for n in range(self.received + 1, self.sent + 1) if n not in self._doubtful]

    def check(self, body: bytes, deliveries: int) -> None:
        number = int(body.partition(b" ")[0])
        expected = self.received + 1
        skipped = [n for n in range(expected, number) if n not in self._doubtful]
        is_repeated = number < expected and number not in self._doubtful
        self._doubtful.discard(number)
        self.received = max(self.received, number)
        what = f"message {number} of {self.queue}"
        if deliveries != 1 or is_repeated:
            raise Violated(REDELIVERY, f"{what} came in delivery {deliveries}; {expected} was due")
        if skipped:
            raise Violated(LOST_MESSAGE, f"{what} came, but {skipped[0]} was due")
        if body != self._body(number):
            raise Violated(WRONG_VALUE, f"{what} has another body")


def pass_message(client: Client, numbered: Numbered) -> None:
    """Put a message and take the oldest, so that the queue keeps its length."""
    queue = client.queue(numbered.queue)
    with numbered.putting() as body:
        queue.put(body)
    try:
        with numbered.receiving():
            message = queue.get(timeout=WAIT_S)
    except Unavailable:  # It is an `Empty` too, but no leader has said so.
        raise
    except Empty:
        raise Violated(LOST_MESSAGE, f"{numbered.queue} delivered none in {WAIT_S:g} s") from None
    try:
        numbered.check(message.body, message.deliveries)
    finally:
        message.ack()
