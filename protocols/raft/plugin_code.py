"""Decides whether this node's code may serve a third-party plugin, and logs what it computed.

A leader appends `Checksums` in the turn in which it applies an entry, so no response waits.

Old and edited code must not lead side by side: each would acknowledge what the other cannot replay.
So the code of group 0's last checksums is *in force*. A node with other code only follows, and
thereby checks its code, until no peer is left to lead in its place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from .. import features
from ..checksums import CHECKSUMS, Checksums, History
from ..faults import PLUGIN_STOPPED, PluginError
from ..plugin import CONTROL, GroupId
from ..records import COMMANDS
from ..replica import leader_command
from ..versions import Versions, is_removable
from .consensus.state.group import Group, Role


class PluginCode:
    def __init__(
        self, groups: Mapping[GroupId, Group], has_complete_peer: Callable[[GroupId], bool]
    ) -> None:
        self.stopped: dict[str, PluginError] = {}
        """A stop in one group ends the service in all, so that an edit adds to no history."""
        self.edited: list[str] = []
        """The plugins for which other code is in force."""
        self._groups = groups
        self._has_complete_peer = has_complete_peer
        self._recovered = {number: group.log.last_index for number, group in groups.items()}

    def should_lead(self) -> bool:
        return not self.stopped and not self.edited

    def declines(self, number: GroupId) -> bool:
        """Only voting followers report it, so that replicas can still be added and removed."""
        group = self._groups[number]
        return not self.should_lead() and group.voting and group.role is not Role.LEADER

    def may_serve(self, plugin: str, number: GroupId) -> bool:
        group, control = self._groups[number], self._groups[CONTROL].replica
        if plugin in self.stopped or plugin in group.replica.stopped:
            return False
        if plugin not in control.histories or not group.replica.moment.supports(features.CHECKSUMS):
            return True
        if group.transfer.target is not None:  # No checksums can be appended.
            return False
        if control.histories.is_own(plugin):
            return True
        gives_way = control.histories.is_edited(plugin) and self._has_complete_peer(number)
        return not gives_way and all(map(self._has_replayed, self._groups.values()))

    def _has_replayed(self, group: Group) -> bool:
        """Whether a replica has applied the log that it started with, and is near its leader."""
        recovered = min(self._recovered.get(group.group, 0), group.log.last_index)
        near = group.following.highest_commit - group.settings.promotion_entries
        is_led = group.leader is not None and group.log.term_at(group.replica.applied) == group.term
        return is_led and group.replica.applied >= max(recovered, near)

    def offered(self, supported: Versions, in_force: Versions) -> Versions:
        """Old code cannot return once a version has risen, so the new must first pass the logs."""
        offered, has_replayed = dict(supported), all(map(self._has_replayed, self._groups.values()))
        for name, version in in_force:
            is_newer = is_removable(name) and offered.get(name, 0) > version
            if is_newer and (name in self.stopped or not has_replayed):
                offered[name] = version
        return tuple(offered.items())

    def review(self, groups: Iterable[Group]) -> None:
        """Call it after a turn's entries are applied, with the groups that may need checksums."""
        control, port = self._groups[CONTROL].replica, self._groups[CONTROL].turn.port
        faults = [fault for one in self._groups.values() for fault in one.replica.stopped.values()]
        stopped = {fault.plugin: fault for fault in faults}
        edited = [
            one
            for one in control.histories
            if control.histories.is_edited(one) and one not in stopped
        ]
        for plugin, fault in stopped.items():
            if plugin not in self.stopped:
                port.warn(PLUGIN_STOPPED, str(fault))
        if (stopped, edited) != (self.stopped, self.edited):
            self.stopped, self.edited = stopped, edited
            for group in self._groups.values():
                group.touch()  # A replica that hibernates cannot say that it is incomplete.
                port.changed(group.group)
        for group in groups:
            if group.role is Role.LEADER and group.replica.applied >= group.leading.first_of_term:
                for plugin, history in group.replica.histories.items():
                    self._append_checksums(group, plugin, history)

    def _append_checksums(self, group: Group, plugin: str, history: History) -> None:
        new = {at: sums for at, sums in history.unchecked if (group.term, at) > history.appended}
        if not new or not self.may_serve(plugin, group.group):
            return
        group.clock()
        if not group.time.skipped_us:  # As any command, it waits until an outage is recorded.
            history.appended = (group.term, group.replica.applied)
            command = leader_command(CHECKSUMS, [Checksums(plugin, history.fingerprint, new)])
            group.lead(COMMANDS, group.replica.codec.encode([command]))
