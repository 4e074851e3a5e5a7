"""Finds the upgrades that are not finished, from the nodes' status reports. Pure."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ...protocols.versions import CLUSTER
from ..monitoring.withheld import withheld
from .diagnosis import Node


class UnfinishedUpgrade(msgspec.Struct, frozen=True):
    """A node supports cluster version `supported`, but `in_force` is lower. `waits_for` is empty
    if only `coterie upgrade finish` is missing."""

    in_force: int
    supported: int
    withheld: str
    waits_for: str


def cluster_version(nodes: Sequence[Node]) -> int | None:
    rafts = [report.raft for _, _, report in nodes if report]
    return max((raft.cluster_version for raft in rafts), default=None)


def unfinished_upgrade(nodes: Sequence[Node]) -> UnfinishedUpgrade | None:
    # A node that has not joined knows no version.
    if all(not report or report.cluster == 0 for _, _, report in nodes):
        return None
    in_force, supported = cluster_version(nodes) or 1, max(_supported(nodes, CLUSTER).values())
    if supported <= in_force:
        return None
    return UnfinishedUpgrade(
        in_force, supported, withheld(in_force, supported), waits_for(nodes, CLUSTER, supported)
    )


def waits_for(nodes: Sequence[Node], what: str, version: int) -> str:
    """What keeps this version of the cluster or of a plugin from being supported everywhere."""
    obstacles = []
    if older := [name for name, theirs in _supported(nodes, what).items() if theirs < version]:
        obstacles.append(f"an upgrade of {', '.join(older)}")
    # Their release is unknown.
    if silent := [name for name, _, report in nodes if not report]:
        obstacles.append(f"a response from {', '.join(silent)}")
    return " and ".join(obstacles)


def _supported(nodes: Sequence[Node], what: str) -> dict[str, int]:
    return {name: report.raft.supported(what) for name, _, report in nodes if report}
