"""Keeps an empty node out of a cluster below `versions.OLDEST`.

Its directory needs no confirmation, but as a leader it would raise the cluster's version for good.
"""

from __future__ import annotations

from ..errors import Code
from ..plugin import Failure, NodeId
from ..versions import OLDEST, Versions, cluster_version


def check_peer(
    node: NodeId, cluster: int, in_force: Versions, supported: Versions
) -> Failure | None:
    """Why an empty node must not join this peer. `cluster` is 0 if the peer is empty too."""
    version = cluster_version(in_force if cluster else supported)
    # A peer that supports more than OLDEST runs an old cluster only to raise it.
    if version >= OLDEST or cluster_version(supported) > OLDEST:
        return None
    return Failure(
        Code.PLUGINS_DIFFER,
        f"{node} runs cluster version {version}, and this release runs {OLDEST} or later. Start"
        f" this node with the release of {node}, and upgrade as docs/compatibility.md says",
    )
