"""What the protocols know of their node's disk. `nodes/storage/room.py` computes it."""

from __future__ import annotations

from typing import NamedTuple

from .body_files import UNLIMITED

EXHAUSTED = "exhausted"
"""In the detail of a DISK_FULL failure: the group needs a replica whose room is `exhausted`."""


class Room(NamedTuple):
    """`limit` is `queue_disk_bytes` as it is in force. Beyond `ceiling`, body files would take what
    the log and the next snapshots need. `free` is the disk's free space. With `exhausted`, the log
    has only the room left that is kept for a purge."""

    limit: int = UNLIMITED
    ceiling: int = UNLIMITED
    free: int = UNLIMITED
    exhausted: bool = False
