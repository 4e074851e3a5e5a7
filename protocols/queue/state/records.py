"""Stored forms of messages, and queue limits. Field order is part of the snapshot format.

Records are immutable, so a snapshot needs only a shallow copy. A plain message stays in its
`Batch`, with no record of its own, until it is leased. A message whose body has moved to a body
file is *sealed*: it has a `SealedRow`, or is part of a `SealedBatch`. Unless it is leased, a sealed
record is soon packed (`packed/pages.py`).
"""

from __future__ import annotations

from typing import Any

import msgspec

from ...plugin import Moment
from ..messages import Row

QUEUES_MAX = 4_096
"""Queues of a partition."""

LEASED_MAX = 100_000
"""Messages of a queue leased at once; more wait until some of them are settled."""

DEAD_MAX = 100_000
"""The dead letters that a queue keeps in a log without `rules.KEPT_DEAD_LETTERS`."""

DEDUP_MAX = 100_000
"""`dedup_id`s kept per queue. Beyond that the oldest are evicted early."""

CONSUMERS_MAX = 10_000
"""Consumers per partition. Further ones get BUSY."""

STEP = 1_000
"""Most messages that one operation other than `Put` may touch."""

PEEK_SCAN_MAX = 20 * STEP
"""Messages that a peek looks at, including the unreadable ones that it leaves out."""

BULK_MIN = 8
"""Fewer records are stored faster one by one."""

LEASE_BYTES = 256 * 1024
"""A `Lease` stops once it has leased this many bytes."""

QUEUE_BYTES = 4 << 10
"""A queue with one plain message takes less memory than this."""

MESSAGE_BYTES, RECORD_BYTES = 300, 240
"""Measured memory overhead of a row that was put alone, and the extra for a `Record`."""

GROUP_BYTES, SEALED_BATCH_BYTES = 700, 450
"""The same for a message group, and for a `SealedBatch` besides its index."""

HEADER_BYTES, TICK_BYTES = 180, 300
"""The same for a header, and for each distinct tick at which a queue's first delay or ttl ends."""

ROW_BYTES = 20
"""Approximate size of a row in a body file, without body and headers."""

NO_SUSPICION, SUSPECT, SPARED = 0, 1, 2
"""Values of `Record.suspicion`. A suspect may have killed its consumer; see `settling.py`. It is
`SPARED` while it is over a lowered `max_deliveries`, until its next lease."""

FIRST_PRIORITY = 127

NO_DEQUE: Any = ()
"""Stands for an empty deque, which would take 760 bytes, until there is something to append."""


class SealedRow(Row, frozen=True):
    """The options of a message whose whole row is at `position` in a block of a body file. `size`
    is that of its body and headers."""

    file: int = 0
    block: int = 0
    position: int = 0
    size: int = 0


class Batch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Consecutive never-leased messages of one put at real time `at_us`. `rows[i]` has the id
    `first + i`."""

    first: int
    at_us: int
    rows: tuple[Row, ...]


class Record(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message that has been leased, or that has a delay, ttl or group.

    `token`, `client` and `consumer` describe its last lease (0 if none), and `begun` says whether
    `deliveries` counts that one. `due_us` is when the lease ends (log time) or the delay (real
    time), or when it became a dead letter (real time; 0 in old data). A ready record keeps the
    `due_us` of the delay that it has just left.

    - `reason`: why it was dead-lettered.
    - `given_due_us`: the wall time for which a put, a move or a retry last made it due, or 0.
    - `is_retried`: a run has ended in a `Retry`. `is_redriven`: a redrive came after any retry.
    - `moved_to`: its position since its last delay, or 0.
    - `is_apart`: while it is delayed, it is no member of its group.

    `stored_records.py` depends on the order of the fields.
    """

    id: int
    row: Row
    at_us: int
    deliveries: int = 0
    token: int = 0
    client: int = 0
    consumer: int = 0
    begun: bool = False
    due_us: int = 0
    reason: str = ""
    given_due_us: int = 0
    is_retried: bool = False
    is_redriven: bool = False
    suspicion: int = NO_SUSPICION
    moved_to: int = 0
    is_apart: bool = False

    @property
    def rank(self) -> int:
        """Sort key among ready messages; lower goes first."""
        return rank(self.row.priority, self.position)

    @property
    def position(self) -> int:
        """Its place in the order of arrival, on the scale of ids."""
        return self.moved_to or self.id

    @property
    def was_leased(self) -> bool:
        """A release takes its delivery back, so `deliveries` alone cannot tell."""
        return bool(self.deliveries or self.client)

    @property
    def has_failed(self) -> bool:
        """Whether a waiting message has had a run, other than one that released it."""
        return self.deliveries > 0 or self.is_retried

    @property
    def expires_us(self) -> int:
        """The real time at which its ttl, which must be set, ends."""
        return self.at_us + self.row.ttl_us

    def is_overdue(self, moment: Moment) -> bool:
        """Whether its ttl has ended. After an outage, `Expire` takes a while to reach them all."""
        return self.row.ttl_us > 0 and moment.is_overdue(self.expires_us)


class SealedRecord(Record, frozen=True):
    """A `Record`, for decoding its row."""

    row: SealedRow


class DedupEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A `dedup_id` and the message that was put with it."""

    dedup_id: str
    id: int
    at_us: int


def rank(priority: int, message: int) -> int:
    return (FIRST_PRIORITY - priority) << 64 | message


def size(row: Row) -> int:
    """Bytes of body and headers."""
    if not row.headers:
        return len(row.body) or (row.size if type(row) is SealedRow else 0)
    total = len(row.body)
    for name, value in row.headers:  # much faster than `sum` for a few
        total += len(name) + len(value)
    return total


def header_overhead(row: Row) -> int:
    """The memory of its headers beyond their `size`."""
    total = 0
    for name, value in row.headers:
        total += HEADER_BYTES
        if not (name.isascii() and value.isascii()):
            total += text_memory(name) + text_memory(value)
    return total


def text_memory(text: str) -> int:
    """A character outside ASCII can make Python use four bytes for each."""
    return len(text) if text.isascii() else 4 * len(text)
