"""The writes that a group accepts although disks are full."""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.errors import Code
from ...protocols.mesi import messages as mesi
from ...protocols.placement import messages as placement
from ...protocols.plugin import Failure
from ...protocols.queue import messages as queue
from ...protocols.room import EXHAUSTED

FREEING = (
    queue.Purge,
    queue.DeleteQueue,
    queue.Declare,
    queue.Configure,
    queue.GiveUpBodies,
    mesi.Clear,
    placement.AddMember,
    placement.RemoveMember,
)
"""They free space, or are a step towards that."""


def refused(operations: Sequence[object], failure: Failure) -> dict[int, Failure]:
    """The positions of the writes that a slow or full disk refuses."""
    return {n: failure for n, one in enumerate(operations) if not _is_accepted(one, failure)}


def _is_accepted(operation: object, failure: Failure) -> bool:
    if failure.code is not Code.DISK_FULL:
        return False
    # Programs repeat these without end, so they must not have the log's last room.
    has_room = EXHAUSTED not in failure.detail
    if isinstance(operation, queue.Settle):
        return has_room or any(row.verb == queue.ACK for row in operation.rows)
    if isinstance(operation, mesi.Delete):
        return has_room
    return isinstance(operation, FREEING)


def is_postponed(operations: Sequence[object], failure: Failure) -> bool:
    """Whether a leader's own proposal waits. A sealed file that does not fit would pin the log."""
    endless = (queue.Lease, queue.Expire) if EXHAUSTED in failure.detail else ()
    return any(isinstance(one, (queue.Seal, *endless)) for one in operations)
