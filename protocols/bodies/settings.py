"""Limits of the work on body files. Times are in seconds and sizes in bytes."""

from __future__ import annotations

import msgspec

MIB = 1 << 20


class BodySettings(msgspec.Struct, frozen=True):
    review_s: float = 2.0
    """How soon after a change a node looks for files that are no longer in use."""
    write_pause_s: float = 0.5
    """The delay before a file is written again after a full disk."""
    unwritten_bytes: int = 64 * MIB
    """What may wait for the disk. Beyond that, a follower accepts no entries of partitions."""
    repair_bytes: int = MIB // 2
    """The size of one request for a part of a file."""
    repair_timeout_s: float = 0.6
    """How long such a request waits for its response."""
    served_reads: int = 8
    """The requests of peers that may wait for the disk."""
