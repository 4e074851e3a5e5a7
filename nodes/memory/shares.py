"""The table that divides a node's memory: stored data, the idle process, and each buffer.

Stored data has the pool. The buffers divide what the pool, the idle process and the connections
leave, and half of what is free in the pool. Each has its `LEAST` on the smallest node when that is
full. With more memory they all grow in step, up to `MOST`. The other half of what is free goes to
the `BORROWERS`.
"""

from __future__ import annotations

from typing import NamedTuple

MIB = 1 << 20

SMALLEST_NODE_BYTES = 256 * MIB

IDLE_BYTES = 72 * MIB
"""The interpreter and its libraries, with the HTTP gateway."""

CONNECTIONS_BYTES = 32 * MIB
"""The sockets and sessions of 400 clients. More of them shrink the pool (`budget.py`)."""

POOL_SHARE = 0.85
POOL_DEDUCTION_BYTES = 96 * MIB


class Shares(NamedTuple):
    """The bytes of each buffer. A docstring says what happens when that buffer has no room."""

    requests: int
    """Requests with a reservation, and their copies on the way to the log. Their senders wait."""
    unreserved_requests: int
    """What clients send without a reservation. They reserve room for the rest."""
    waiting_output: int
    """Large responses and notifications that are not encoded yet. Reads get `Busy`."""
    unsent_output: int
    """What clients have yet to acknowledge. Output waits, and stalled connections are closed."""
    publications: int
    """Invalidations for subscribers that do not read. Their connections are closed."""
    topic_relay: int
    """Publishes that wait for their subscribers' turn. Further ones get `Busy`."""
    log_tail: int
    """Applied entries. Followers get the older ones from disk."""
    replication: int
    """Entries on their way to followers. The leader waits for acknowledgements."""
    unwritten_bodies: int
    """Body files on their way to disk. A follower takes no entries."""
    body_cache: int
    """Blocks of body files. The least recently used are evicted."""
    cached_lines: int
    """The values that the node caches for HTTP readers. They are evicted."""
    idempotency_records: int
    """The results that partitions keep for Idempotency-Keys. Requests with new keys get `Busy`."""
    superseded_state: int
    """An allowance for snapshots and backups in progress: their buffers, and the replaced values
    that they still need. Large requests wait while snapshots are behind."""
    plugin_outlines: int
    """What third-party plugins keep of their operations. Their groups take snapshots."""
    http_uploads: int
    """Request bodies. Further ones stay in their sockets."""
    http_slow_uploads: int
    """Request bodies that arrive slowly. Further ones get 429."""
    http_batch_reads: int
    """Batches of keys that are being read. Further ones wait."""
    http_unsent: int
    """Responses that callers have yet to read. Large reads get 429."""
    http_stored_responses: int
    """Responses for Idempotency-Keys. The cluster's records answer the repeats of others."""
    http_streams: int
    """The messages of topics with event streams. The oldest are evicted."""


_LEAST_AND_MOST_MIB = {
    "requests": (8, 128),
    "unreserved_requests": (4, 256),
    "waiting_output": (4, 256),
    "unsent_output": (4, 256),
    "publications": (2, 64),
    "topic_relay": (4, 256),
    "log_tail": (4, 208),
    "replication": (4, 16),
    "unwritten_bodies": (6, 64),
    "body_cache": (2, 16),
    "cached_lines": (2, 100),
    "idempotency_records": (1, 768),
    "superseded_state": (11, 16),
    "plugin_outlines": (1, 32),
    "http_uploads": (3, 64),
    "http_slow_uploads": (2, 256),
    "http_batch_reads": (4, 64),
    "http_unsent": (2, 128),
    "http_stored_responses": (1, 256),
    "http_streams": (1, 60),
}

LEAST = Shares(**{name: least * MIB for name, (least, _) in _LEAST_AND_MOST_MIB.items()})
MOST = Shares(**{name: most * MIB for name, (_, most) in _LEAST_AND_MOST_MIB.items()})

BORROWERS = (
    "unsent_output", "idempotency_records", "http_slow_uploads", "http_unsent", "http_streams",
)  # fmt: skip
"""These refuse or drop when they have no room, where the others mostly wait."""


def pool_of(available: int) -> int:
    """The bytes that queues and caches may store together."""
    leaves_least_shares = available - IDLE_BYTES - CONNECTIONS_BYTES - sum(LEAST)
    return min(int(available * POOL_SHARE) - POOL_DEDUCTION_BYTES, leaves_least_shares)


def shares_of(available: int, free: int = 0) -> Shares:
    """The buffers of a node with `available` bytes, whose pool has `free` bytes left."""
    left = available - pool_of(available) - IDLE_BYTES - CONNECTIONS_BYTES + free // 2
    full_growth = sum(MOST) - sum(LEAST)
    growth = min(max(0, left - sum(LEAST)), full_growth)
    pairs = zip(LEAST, MOST, strict=True)
    grown = Shares(*[least + (most - least) * growth // full_growth for least, most in pairs])
    loan = free // 2 // len(BORROWERS)
    return grown._replace(
        **{name: min(getattr(grown, name) + loan, getattr(MOST, name)) for name in BORROWERS}
    )
