"""The table that divides a node's memory: stored data, the idle process, and each buffer.

Stored data has the pool. The buffers divide what the pool, the idle process and the connections
leave, and half of what is free in the pool. Each has its `LEAST` on the smallest node when that is
full. With more memory they all grow in step, up to `MOST`. The other half of what is free goes to
the `BORROWERS`.
"""

from __future__ import annotations

from typing import Generic, NamedTuple, TypeVar

MIB = 1 << 20

SMALLEST_NODE_BYTES = 256 * MIB

IDLE_BYTES = 72 * MIB
"""The interpreter and its libraries, with the HTTP gateway."""

CONNECTIONS_BYTES = 32 * MIB
"""The sockets of 400 clients. More of them count as state (`budget.py`)."""

CONNECTION_BYTES = 64 << 10
"""What libzmq allocates for one. A busy client has two."""

STATE_SHARE = 0.9
MARGIN_DIVISOR, MARGIN_MAX = 6, 256 * MIB
"""A tenth of a node of 1 GiB is too little for a burst while it refills another node."""

LEAST_STATE_BYTES, LEAST_STATE_SHARE = IDLE_BYTES + 32 * MIB, 0.7
"""A node far below the smallest size would otherwise have too little even for the idle process."""

T = TypeVar("T")


class Shares(NamedTuple, Generic[T]):
    """The bytes of each buffer, or its allowance. A docstring says what happens when it is full."""

    requests: T
    """Requests with a reservation, and their copies on the way to the log. Their senders wait."""
    unreserved_requests: T
    """What clients send without a reservation. They ask for credit for the rest.
    Such requests count in `requests` while they wait in the node."""
    waiting_output: T
    """Large responses and notifications that are not encoded yet. Reads get `Busy`."""
    unsent_output: T
    """What clients have yet to acknowledge. Output waits, and stalled connections are closed."""
    publications: T
    """Invalidations for subscribers that do not read. Their connections are closed."""
    topic_relay: T
    """Publishes that wait for their subscribers' turn. Further ones get `Busy`."""
    log_tail: T
    """Applied entries. Followers get the older ones from disk."""
    replication: T
    """Entries on their way to followers. The leader waits for acknowledgements."""
    unwritten_bodies: T
    """Body files on their way to disk. A follower takes no entries."""
    body_cache: T
    """Blocks of body files. The least recently used are evicted."""
    cached_lines: T
    """The values that the node caches for HTTP readers. They are evicted."""
    idempotency_records: T
    """The results that partitions keep for Idempotency-Keys. Requests with new keys get `Busy`."""
    superseded_state: T
    """Snapshots and backups in progress: their buffers, and the replaced values that they still
    need. This share is only set aside, and has no holder. Large requests wait while snapshots are
    behind."""
    plugin_outlines: T
    """What third-party plugins keep of their operations. Their groups take snapshots."""
    http_uploads: T
    """Request bodies. Further ones stay in their sockets."""
    http_slow_uploads: T
    """Request bodies that arrive slowly. Further ones get 429."""
    http_batch_reads: T
    """Batches of keys that are being read. Further ones wait."""
    http_unsent: T
    """Responses that callers have yet to read. Large reads get 429."""
    http_stored_responses: T
    """Responses for Idempotency-Keys. The cluster's records answer the repeats of others."""
    http_streams: T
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
"""These refuse or drop when they are full, where the others mostly wait."""


def state_limit(available: int) -> int:
    """What a node may hold. The rest is for its buffers and its connections, or for a restart.

    Clients may connect after the node has filled, so their part stays free even without them.
    """
    kept = sum(LEAST) + CONNECTIONS_BYTES
    margin = max(kept, min(available // MARGIN_DIVISOR, MARGIN_MAX))
    least = min(LEAST_STATE_BYTES, int(available * LEAST_STATE_SHARE))
    return max(least, min(available - margin, int(available * STATE_SHARE)))


def pool_of(available: int) -> int:
    """The bytes that queues and caches may store together."""
    return min(state_limit(available), available - CONNECTIONS_BYTES - sum(LEAST)) - IDLE_BYTES


def shares_of(available: int, free: int = 0) -> Shares[int]:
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
