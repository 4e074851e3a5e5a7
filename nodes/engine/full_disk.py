"""The writes that a group accepts although disks are full."""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.errors import Code
from ...protocols.mesi import messages as mesi
from ...protocols.placement import messages as placement
from ...protocols.plugin import Failure
from ...protocols.queue import messages as queue

FREEING = (
    queue.Settle,
    queue.Purge,
    queue.DeleteQueue,
    queue.Declare,
    queue.Configure,
    mesi.Delete,
    mesi.Clear,
    placement.AddMember,
    placement.RemoveMember,
)
"""They free space, or are a step towards that."""


def refused(operations: Sequence[object], failure: Failure) -> dict[int, Failure]:
    """The positions of the writes that a slow or full disk refuses."""
    accepted = FREEING if failure.code is Code.DISK_FULL else ()
    return {n: failure for n, one in enumerate(operations) if not isinstance(one, accepted)}
