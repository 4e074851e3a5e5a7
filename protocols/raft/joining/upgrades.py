"""Raises the cluster and plugin versions once every member supports them.

While it supports more than is in force, the leader of group 0 polls all members, learners too, and
appends a configuration with the versions they have in common. Partition leaders copy committed
versions into their own logs, so each group switches at one definite entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec

from ...plugin import CONTROL, GroupId, NodeId
from ...records import CONFIGURATION, Member
from ...versions import Versions, common_versions, is_upgrade
from ..consensus import membership
from ..consensus.state.group import Group, Role

POLL_EVERY_BEATS = 10


class Upgrades:
    """`poll(node)` asks a node for its versions; the response must reach `on_report`."""

    def __init__(
        self, groups: Mapping[GroupId, Group], supported: Versions, poll: Callable[[NodeId], None]
    ) -> None:
        self._groups = groups
        self._supported = supported
        self._poll = poll
        self._reports: dict[NodeId, tuple[int, Versions]] = {}
        self._polled = (0, 0)  # term and beat

    def on_report(self, member: Member, supported: Versions) -> None:
        if member.node in self._groups[CONTROL].members:
            self._reports[member.node] = (member.incarnation, supported)

    def supported_by(self, node: NodeId) -> Versions:
        """The versions in the node's last report, if any. A node without a leader asks for them."""
        return self._reports.get(node, (0, ()))[1]

    def on_heartbeat(self, beat: int, awake: Iterable[Group]) -> None:
        """`awake` are the groups that this node leads. One that hibernates is up to date."""
        control = self._groups[CONTROL]
        committed = control.replica.versions
        if control.role is Role.LEADER and committed not in ((), self._supported):
            self._negotiate(control, beat)
        for group in awake:
            if group.replica.versions != committed:
                _propose(group, committed)

    def _negotiate(self, control: Group, beat: int) -> None:
        term, polled_beat = self._polled
        if term != control.term or beat >= polled_beat + POLL_EVERY_BEATS:
            self._polled = (control.term, beat)
            self._reports.clear()  # a node may have been rolled back since it reported
            for node in control.peers:
                self._poll(node)
        reports = []
        for node, peer in control.peers.items():
            incarnation, supported = self._reports.get(node, (0, ()))
            if incarnation != peer.incarnation:
                return
            reports.append(supported)
        _propose(control, common_versions(self._supported, reports))


def _propose(group: Group, versions: Versions) -> None:
    stable = membership.stable_configuration(group)
    if stable is None or stable[0] > group.replica.applied:
        return
    if is_upgrade(versions, group.replica.versions):
        present = stable[1]
        initial = (present.initial_plugins or present.plugins) if group.group == CONTROL else ()
        upgraded = msgspec.structs.replace(present, plugins=versions, initial_plugins=initial)
        group.lead(CONFIGURATION, membership.encode(upgraded))
        if group.group == CONTROL:
            raised = [f"{name} {n}" for name, n in versions if (name, n) not in present.plugins]
            group.turn.port.note(f"upgrading to {', '.join(raised)}")
