"""What the protocols know of their node's disk. `nodes/storage/room.py` computes it."""

from __future__ import annotations

from typing import NamedTuple

from .body_files import UNLIMITED

EXHAUSTED = "exhausted"
"""In the detail of a DISK_FULL failure: the group needs a replica whose room is `exhausted`."""

PURGE_ROOM_BYTES = 2 << 20
"""What a leader's snapshot leaves of a full node's reserve. A purge may be waiting for it."""


class Room(NamedTuple):
    """Sizes are in bytes.

    - `limit`: `queue_disk_bytes` as it is in force.
    - `ceiling`: beyond it, body files would take what the log and the next snapshots need.
    - `capacity`: beyond it, they cannot be written.
    - `free`: the disk's free space, with the node's reserve.
    - `exhausted`: the log has stalled, or has only the room left that is kept for a purge.
    - `log_spare`: what the log can take without any free space.
    - `hidden_bytes`: what the node can write beyond `free`, as root can on ext4.
    - `uses_hidden`: the free space has run out, and the node is using those bytes.
    """

    limit: int = UNLIMITED
    ceiling: int = UNLIMITED
    capacity: int = UNLIMITED
    free: int = UNLIMITED
    exhausted: bool = False
    log_spare: int = 0
    hidden_bytes: int = 0
    uses_hidden: bool = False

    def fits_snapshot(self, size: int) -> bool:
        """Whether a leader's snapshot fits, if it may use the reserve."""
        return size + kept_for_purge(size) <= self.free + self.hidden_bytes


def kept_for_purge(file_bytes: int) -> int:
    """What a file that may use the reserve must leave free."""
    return min(PURGE_ROOM_BYTES, file_bytes)
