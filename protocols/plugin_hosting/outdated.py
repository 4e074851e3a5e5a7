"""Notices that a plugin's code was replaced while this node was away.

A node whose code is not in force may be the first of a rollout, or of a rollback. Both must be
healthy, or the rollout would halt. But such a node has started after the other code came into
force. An *outdated* node had the code in force, and has missed its replacement.
"""

from __future__ import annotations

from ..raft.hosting_port import GroupPort
from .checksums import CHECKSUMS, checksums_of
from .replica_plugins import plugins_of

OUTDATED_STEP = "install the same packages as on the other nodes"


class Outdated:
    """Made before group 0 applies its log. `plugins` are those whose code is outdated."""

    def __init__(self, control: GroupPort) -> None:
        self.plugins: list[str] = []
        self._recovered = control.last_index
        self._own = _own_at_end_of_log(control)
        self._has_been_current = False

    def review(self, control: GroupPort, is_current: bool) -> None:
        """Call it after group 0 has applied entries or a snapshot."""
        if control.replica.applied < min(self._recovered, control.last_index):
            return
        hosted = plugins_of(control.replica)
        # An edit of a partitioned plugin comes into force only when all live members have it.
        replaced = [
            name
            for name in self._own
            if hosted.installed[name].plugin.placement != "control" or not self._has_been_current
        ]
        self.plugins = list(filter(hosted.is_edited, dict.fromkeys(self.plugins + replaced)))
        self._own = list(filter(hosted.is_own, hosted.installed))
        self._has_been_current |= is_current


def _own_at_end_of_log(control: GroupPort) -> list[str]:
    """The plugins whose installed code was in force when this node stopped.

    A replay would not show that, because a leader's snapshot may take its place.
    """
    hosted = plugins_of(control.replica)
    if not hosted.installed:
        return []
    in_force = dict(hosted.logged_code)
    for command in control.unapplied_commands(CHECKSUMS):
        logged = checksums_of(command)
        in_force[logged.plugin] = logged.fingerprint
    return [
        name for name, code in hosted.installed.items() if in_force.get(name) == code.fingerprint
    ]
