"""What the protocols know of their node's disk. `nodes/storage/room.py` computes it."""

from __future__ import annotations

from typing import NamedTuple

from .body_files import UNLIMITED


class Room(NamedTuple):
    """Sizes are in bytes.

    - `limit`: `queue_disk_bytes` as it is in force.
    - `ceiling`: beyond it, body files would take what the log and the next snapshots need.
    - `capacity`: beyond it, they cannot be written.
    - `free`: the disk's free space.
    """

    limit: int = UNLIMITED
    ceiling: int = UNLIMITED
    capacity: int = UNLIMITED
    free: int = UNLIMITED
