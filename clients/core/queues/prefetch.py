"""Sizes a stream's prefetch buffer and derives its credit."""

from __future__ import annotations

from .records import Stream

PREFETCH_MAX = 1_000
PREFETCH_BYTES = 4 * 1024 * 1024
"""Limits of one stream's prefetch buffer."""

PREFETCH_S = 0.05
"""Prefetch as many messages as the consumer handles in this many seconds, less those that its
receivers take at once. A slow consumer therefore prefetches nothing."""

WAITS_COVERED = 3
"""It also prefetches for this many of its waits for a delivery, which take a round trip and a
commit. Otherwise a slow link would make a fast consumer look slow."""

FOR_WAITS_MAX = 250
"""A worker finishes no more per round trip, because its unconfirmed acks are limited too."""

WAIT_MAX_S = 0.5
"""A longer wait counts as this one."""

WAIT_SLACK_S = 0.025
"""A wait counts up to two of the queue's response times plus this. The rest was for a producer."""

WAIT_DECAY = 0.9
"""Per sample. A buffer that is large enough hides the waits."""

SAMPLE_S = 0.1


def note_wait(stream: Stream, now: float) -> None:
    """A delivery has reached an empty buffer. The wait counts if the last job took less time."""
    if stream.receivers:
        asked_at = stream.receivers[0].submitted_at
        wait_s = now - asked_at
        if 0 <= asked_at - stream.held_since < wait_s:
            limit_s = min(WAIT_MAX_S, 2 * stream.queue.response_s + WAIT_SLACK_S)
            stream.peak_wait_s = max(stream.peak_wait_s, min(wait_s, limit_s))


def resize_prefetch(stream: Stream, now: float) -> None:
    """Size a stream's prefetch buffer from its recent consumption rate."""
    passed = now - stream.taken_since
    if stream.begun or not stream.open:
        return
    if stream.receivers and not stream.taken:
        return  # waiting says nothing of the consumer's rate
    # The start of a sample gives a lower bound, so the buffer can double with each round trip.
    rate = stream.taken / max(passed, PREFETCH_S)
    # A sample may start late in a long job. Multiplied by a wait, that error would be large.
    job_rate = stream.taken / max(now - (stream.jobs_since or stream.taken_since), PREFETCH_S)
    for_waits = min(FOR_WAITS_MAX, job_rate * WAITS_COVERED * stream.peak_wait_s)
    prefetch = min(PREFETCH_MAX, max(0, int(rate * PREFETCH_S + for_waits) - stream.peak_wanted))
    if stream.average_bytes:
        prefetch = min(prefetch, int(PREFETCH_BYTES / stream.average_bytes))
    if passed < SAMPLE_S:
        stream.prefetch = max(prefetch, stream.prefetch)
        return
    # Grow at once but shrink by halves, so a short pause does not empty the buffer.
    stream.prefetch = max(prefetch, stream.prefetch // 2)
    stream.taken = 0
    stream.taken_since = now
    stream.jobs_since = stream.taken_at
    stream.peak_wanted = 0
    stream.peak_wait_s *= WAIT_DECAY


def demand(stream: Stream) -> int:
    """Return how many more messages the waiting receivers need."""
    return max(0, stream.wanted - len(stream.buffer))


def credit(stream: Stream) -> int:
    """Return how many more messages the leader may lease to the stream."""
    return max(0, stream.wanted + stream.prefetch - len(stream.buffer))
