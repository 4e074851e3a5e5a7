"""Gives a replica the state machines for the versions in force at its position in the log.

Entries and snapshots are always read by the machine of the version that wrote them. All replicas
convert their state at the same entry, so they stay identical.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from .. import features
from ..plugin import CONTROL, GroupId, Migration, Plugin, StateMachine
from ..records import Configuration
from ..third_party.absent import AbsentMachine
from ..third_party.faults import PluginError, blaming
from ..third_party.faults import UnsupportedVersion as UnsupportedVersion
from ..versions import Versions, check_support, cluster_version, is_removable, removals, stage_of


def machines_of(plugins: Sequence[Plugin], group: GroupId) -> dict[str, StateMachine]:
    """Fresh machines of the plugins placed in a group."""
    placement = "control" if group == CONTROL else "partitioned"
    machines = {}
    for plugin in plugins:
        with blaming(plugin.name, plugin, "machine"):
            machine = plugin.machine(group) if plugin.placement == placement else None
        if machine is not None:
            machines[plugin.name] = machine
    return machines


class Migrations:
    """Shared by a node's replicas. `initial` holds the versions the cluster was created with."""

    def __init__(self, plugins: Sequence[Plugin], supported: Versions) -> None:
        self.initial: Versions = ()
        self._supported = supported
        self.third_party = {p.name: p for p in plugins if is_removable(p.name)}
        self.stops_plugins = False
        """Whether replicas go on after a `PluginError`. A tool must fail instead."""
        self._removals: dict[str, int] = {}
        self._steps: dict[str, Mapping[int, Migration]] = {
            plugin.name: getattr(plugin, "migrations", {}) for plugin in plugins
        }

    def versions(self, group: GroupId, payload: bytes) -> Versions:
        """The versions that a configuration entry puts in force.

        A partition lists none until its first upgrade, so group 0 must be read first.
        """
        configuration = msgspec.msgpack.decode(payload, type=Configuration)
        if group == CONTROL:
            self.initial = configuration.initial_plugins or configuration.plugins
            self.foresee(configuration.plugins)
        return configuration.plugins or self.initial

    def foresee(self, versions: Versions) -> None:
        """Note the cluster's removals, which a replica may not have reached yet."""
        for name, count in removals(versions).items():
            self._removals[name] = max(count, self._removals.get(name, 0))

    def create(self, plugin: str, group: GroupId, versions: Versions) -> StateMachine | None:
        """The machine of a third-party plugin that `versions` enable.

        The entries before a removal are skipped, since today's package may not fit them.
        """
        is_removed = self._removals.get(plugin, 0) > stage_of(versions, plugin).removals
        may_skip = cluster_version(versions) >= features.REMOVABLE_PLUGINS
        if plugin not in self.third_party or (is_removed and may_skip):
            return AbsentMachine()
        return machines_of([self.third_party[plugin]], group).get(plugin)

    def require(self, versions: Versions) -> None:
        """Raises `UnsupportedVersion`."""
        if failure := check_support(self._supported, versions):
            raise UnsupportedVersion(failure.text)

    def migrate(
        self, plugin: str, group: GroupId, machine: StateMachine, old: int | None, new: int
    ) -> StateMachine:
        """The machine for version `new`. `old` is None for an empty one of the newest version."""
        steps = sorted(self._steps.get(plugin, {}).items())
        try:
            if old is None:
                return next((step.machine(group) for last, step in steps if last >= new), machine)
            for last, step in steps:
                if old <= last < new:
                    machine = step.convert(machine)
                    if machine is None:
                        raise TypeError("convert must return the new state machine")
        except Exception as error:
            where = "machine" if old is None else f"convert from version {old} to {new}"
            raise PluginError(plugin, where, error) from error
        return machine
