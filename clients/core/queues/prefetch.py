"""Sizes a stream's prefetch buffer and derives its credit."""

from __future__ import annotations

from .records import Stream

PREFETCH_MAX = 1_000
PREFETCH_BYTES = 4 * 1024 * 1024
"""Limits of one stream's prefetch buffer."""

PREFETCH_S = 0.05
"""Prefetch as many messages as the consumer handles in this many seconds, less those that its
receivers take at once. A slow consumer therefore prefetches nothing."""

SAMPLE_S = 0.1


def resize_prefetch(stream: Stream, now: float) -> None:
    """Size a stream's prefetch buffer from its recent consumption rate."""
    passed = now - stream.taken_since
    if stream.begun or not stream.open:
        return
    # The start of a sample gives a lower bound, so the buffer can double with each round trip.
    rate = stream.taken / max(passed, PREFETCH_S)
    prefetch = min(PREFETCH_MAX, max(0, int(rate * PREFETCH_S) - stream.peak_wanted))
    if stream.average_bytes:
        prefetch = min(prefetch, int(PREFETCH_BYTES / stream.average_bytes))
    if passed < SAMPLE_S:
        stream.prefetch = max(prefetch, stream.prefetch)
        return
    # Grow at once but shrink by halves, so a short pause does not empty the buffer.
    stream.prefetch = max(prefetch, stream.prefetch // 2)
    stream.taken, stream.taken_since, stream.peak_wanted = 0, now, 0


def demand(stream: Stream) -> int:
    """Return how many more messages the waiting receivers need."""
    return max(0, stream.wanted - len(stream.buffer))


def credit(stream: Stream) -> int:
    """Return how many more messages the leader may lease to the stream."""
    return max(0, stream.wanted + stream.prefetch - len(stream.buffer))
