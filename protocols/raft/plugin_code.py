"""Decides whether this node's code may serve a third-party plugin, and logs what it computed.

A leader appends `Checksums` in the turn in which it applies an entry, so responses wait for them
only while a peer may have other code.

Old and edited code may each acknowledge what the other cannot replay. So the code of group 0's last
checksums is *in force*, and that changes only when all members have passed their logs with another.

- A node with other code only follows, and thereby checks its code, until no peer is left to lead in
  its place. If it cannot replay an entry, it stops the plugin.
- The code in force can always return. If it cannot replay what other code has served, it gets the
  resulting state from the leader (`consensus/resync.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from .. import features
from ..plugin import CONTROL, GroupId
from ..records import COMMANDS
from ..replica.replica import leader_command
from ..third_party.checksums import CHECKSUMS, Checksums, History
from ..third_party.faults import PLUGIN_STOPPED, PluginError
from ..versions import Versions, is_removable
from .consensus.state.group import Group, Role


class PluginCode:
    def __init__(
        self,
        groups: Mapping[GroupId, Group],
        has_complete_peer: Callable[[GroupId], bool],
        is_offered_by_all: Callable[[tuple[str, int]], bool],
    ) -> None:
        self.stopped: dict[str, PluginError] = {}
        """A stop in one group ends the service in all, so that an edit adds to no history."""
        self.edited: list[str] = []
        """The plugins for which other code is in force."""
        self.resyncing: dict[str, PluginError] = {}
        """Those whose code is in force, and has failed only at the entries of other code."""
        self._is_returning = False
        """One plugin has needed a resync while another counts as edited, as when both are rolled
        back. This node must lead all the same, or else the first one's edit would serve on."""
        self._groups = groups
        self._faulty_groups = list(groups)
        self._reported: dict[str, PluginError] = {}
        self._is_offered_by_all = is_offered_by_all
        self._has_complete_peer = has_complete_peer
        self._recovered = {number: group.log.last_index for number, group in groups.items()}

    def should_lead(self) -> bool:
        return not self.stopped and (not self.edited or self._is_returning)

    def fault(self, plugin: str, number: GroupId) -> PluginError | None:
        return self.stopped.get(plugin) or self._groups[number].replica.stopped.get(plugin)

    def wants_snapshot(self, number: GroupId) -> bool:
        return bool(self.resyncing) and number in self._faulty_groups

    def declines(self, number: GroupId) -> bool:
        """Leaders and learners report no stop, so that replicas can still be added and removed."""
        group = self._groups[number]
        is_unfit = self.wants_snapshot(number) or (group.voting and not self.should_lead())
        return is_unfit and group.role is not Role.LEADER

    def may_serve(self, plugin: str, number: GroupId) -> bool:
        group, control = self._groups[number], self._groups[CONTROL].replica
        if self.fault(plugin, number):
            return False
        if plugin not in control.histories or not group.replica.moment.supports(features.CHECKSUMS):
            return True
        if group.transfer.target is not None:  # No checksums can be appended.
            return False
        if control.histories.is_own(plugin):
            return True
        is_last_choice = control.histories.is_edited(plugin) and not self._is_returning
        gives_way = is_last_choice and self._has_complete_peer(number)
        return not gives_way and all(map(self._has_replayed, self._groups.values()))

    def awaits_checksums(self, plugin: str, number: GroupId, index: int) -> bool:
        """Whether the next leader might compute other results up to this entry, unnoticed."""
        group = self._groups[number]
        history = group.replica.histories.get(plugin)
        if history is None or not history.unchecked or history.unchecked[0][0] > index:
            return False
        return any(peer.incomplete for peer in group.voting_peers)

    def _has_replayed(self, group: Group) -> bool:
        """Whether a replica has applied the log that it started with, and is near its leader."""
        recovered = min(self._recovered.get(group.group, 0), group.log.last_index)
        near = group.following.highest_commit - group.settings.promotion_entries
        is_led = group.leader is not None and group.log.term_at(group.replica.applied) == group.term
        return is_led and group.replica.applied >= max(recovered, near)

    def offered(self, supported: Versions, in_force: Versions) -> Versions:
        """Old code cannot return once a version has risen, so the new must first pass the logs."""
        offered, has_replayed = dict(supported), all(map(self._has_replayed, self._groups.values()))
        histories = self._groups[CONTROL].replica.histories
        for name, version in in_force:
            has_passed = has_replayed and name not in self.stopped and name not in self.resyncing
            if has_passed and name in self.edited:
                offered.update([_code_item(name, histories[name])])
            if not has_passed and is_removable(name) and offered.get(name, 0) > version:
                offered[name] = version
        return tuple(offered.items())

    def review(self, groups: Collection[Group]) -> None:
        """Call it after a turn's entries are applied, with the groups that may have changed."""
        numbers = [*self._faulty_groups, *(one.group for one in groups if one.replica.stopped)]
        self._faulty_groups = [
            number
            for number in dict.fromkeys(numbers)
            if number in self._groups and self._groups[number].replica.stopped
        ]
        self._classify()
        if self.stopped != self._reported:
            self._report()
        for group in groups:
            if group.role is Role.LEADER and group.replica.applied >= group.leading.first_of_term:
                for plugin, history in group.replica.histories.items():
                    self._append_checksums(group, plugin, history)

    def _classify(self) -> None:
        histories, port = self._groups[CONTROL].replica.histories, self._groups[CONTROL].turn.port
        replicas = [self._groups[number].replica for number in self._faulty_groups]
        faults = [fault for replica in replicas for fault in replica.stopped.values()]
        faulty = {fault.plugin: fault for fault in faults}
        edited = [one for one in histories if histories.is_edited(one) and one not in faulty]
        can_resync = all(
            fault.is_in_foreign_entry and histories.is_own(fault.plugin) for fault in faults
        )
        stopped, resyncing = ({}, faulty) if can_resync else (faulty, {})
        if (stopped, resyncing, edited) != (self.stopped, self.resyncing, self.edited):
            for fault in resyncing.values():
                port.note(f"{fault.failure.text}; asking the leader for its state")
            self.stopped, self.resyncing, self.edited = stopped, resyncing, edited
            self._is_returning = bool(edited) and (self._is_returning or bool(resyncing))
            for group in self._groups.values():
                group.touch()  # A replica that hibernates cannot say that it is incomplete.
                port.changed(group.group)

    def _report(self) -> None:
        control = self._groups[CONTROL]
        if self._has_replayed(control):  # Until then, the code in force is unknown.
            for plugin, fault in self.stopped.items():
                if plugin not in self._reported:
                    control.turn.port.warn(PLUGIN_STOPPED, str(fault))
            self._reported = self.stopped

    def _append_checksums(self, group: Group, plugin: str, history: History) -> None:
        new = {at: sums for at, sums in history.unchecked if (group.term, at) > history.appended}
        if not new or not self.may_serve(plugin, group.group):
            return
        replica = group.replica
        only_changes_code = plugin not in replica.machines and replica.histories.is_edited(plugin)
        if only_changes_code and not self._is_offered_by_all(_code_item(plugin, history)):
            return
        group.clock()
        if not group.time.skipped_us:  # As any command, it waits until an outage is recorded.
            history.appended = (group.term, group.replica.applied)
            command = leader_command(CHECKSUMS, [Checksums(plugin, history.fingerprint, new)])
            group.lead(COMMANDS, group.replica.codec.encode([command]))


def _code_item(plugin: str, history: History) -> tuple[str, int]:
    """Among a node's offered versions, it says that this code has passed the node's logs."""
    return f"code {history.fingerprint.hex()} of {plugin}", 1
