"""What a node knows of a peer whose disk is full. `disks/full_peers.py` keeps it current."""

from __future__ import annotations

from typing import NamedTuple

from ...records import GroupId
from ..messages import DiskReport


class Share(NamedTuple):
    """A partition may send `whole` bytes, and the entries up to `last_index` have `spent` some.

    `refused_at` is the peer's next index when entries last exceeded them.
    """

    whole: int = 0
    spent: int = 0
    last_index: int = 0
    refused_at: int = 0


class FullPeer(NamedTuple):
    """Its last report counts until `until_s`."""

    report: DiskReport
    until_s: float
    shares: dict[GroupId, Share]
