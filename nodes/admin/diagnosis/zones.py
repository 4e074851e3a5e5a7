"""What a cluster's zones protect it from, according to its nodes' status reports. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec

from ....protocols import features
from ....protocols.placement.zones import ZONES_MIN
from ...monitoring.reasons import Cause, Reason


class Zone(msgspec.Struct, frozen=True):
    """`loss_tolerated`: all data would stay available if its nodes failed now."""

    name: str
    nodes: list[str]
    loss_tolerated: bool

    def __str__(self) -> str:
        verdict = "tolerated" if self.loss_tolerated else "NOT tolerated"
        return f"zone {self.name} ({', '.join(self.nodes)}): its loss is {verdict}"


def list_zones(
    report: Mapping[str, Any], survives: Callable[[Collection[str]], bool]
) -> list[Zone]:
    """`survives` tells whether all groups keep a quorum without some nodes."""
    nodes: dict[str, list[str]] = {}
    for node, zone in report["placement"].get("zones", {}).items():
        nodes.setdefault(zone, []).append(node)
    return [Zone(zone, nodes[zone], survives(nodes[zone])) for zone in sorted(nodes) if zone]


def staying_zones(report: Mapping[str, Any]) -> dict[str, str]:
    """The zone of each member that stays, or "". Empty in a cluster without zones."""
    placement = report["placement"]
    zones = placement.get("zones", {})
    return {node: zone for node, zone in zones.items() if placement["nodes"][node] == "member"}


def layout_problems(zones: Mapping[str, str]) -> list[Reason]:
    """Why no placement on these nodes would tolerate the loss of every zone."""
    if without := ", ".join(node for node, zone in zones.items() if not zone):
        # A node that has never run may well have a zone in its settings.
        message = f"no zone is known for {without}, so replicas are neither spread nor balanced"
        return [Reason(Cause.ZONES, message, "start or restart each with --zone, one at a time")]
    names = sorted(set(zones.values()))
    if not 0 < len(names) < ZONES_MIN:
        return []
    where = f"zone {names[0]}" if len(names) == 1 else f"zones {' and '.join(names)}"
    message = f"all nodes are in {where}, so the loss of one zone can stop the cluster"
    return [Reason(Cause.ZONES, message, "add nodes until there are three zones")]


def unused_labels(reports: Mapping[str, Mapping[str, Any]]) -> list[Reason]:
    nodes = [n for n, one in reports.items() if one["placement"].get("has_unrecorded_labels")]
    rafts = [report["raft"] for report in reports.values() if report["cluster"]]
    version = max((raft.get("cluster_version", 1) for raft in rafts), default=features.ZONES)
    if not nodes or version >= features.ZONES:
        return []
    message = (
        f"--zone and --avoid-leading have no effect on {', '.join(nodes)} before cluster version"
        f" {features.ZONES}"
    )
    return [Reason(Cause.ZONES, message, "upgrade every node, and run 'coterie upgrade finish'")]
