"""Gives a replica the state machines for the versions in force at its position in the log.

Entries and snapshots are always read by the machine of the version that wrote them. All replicas
convert their state at the same entry, so they stay identical.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ..migration import rules
from ..plugin import CONTROL, GroupId, Migration, Plugin, StateMachine
from ..records import Configuration
from ..versions import Versions, check_support, cluster_version, removals, stage_of


class UnsupportedVersion(Exception):
    """The replicated state needs newer software than this node has."""


def machines_of(plugins: Sequence[Plugin], group: GroupId) -> dict[str, StateMachine]:
    """Fresh machines of the plugins placed in a group."""
    placement = "control" if group == CONTROL else "partitioned"
    made = ((one.name, one.machine(group)) for one in plugins if one.placement == placement)
    return {name: machine for name, machine in made if machine is not None}


def migrate(
    plugin: Plugin, group: GroupId, machine: StateMachine, old: int | None, new: int
) -> StateMachine:
    """The machine for version `new`. `old` is None for an empty one of the newest version."""
    steps: list[tuple[int, Migration]] = sorted(getattr(plugin, "migrations", {}).items())
    if old is None:
        return next((step.machine(group) for last, step in steps if last >= new), machine)
    for last, step in steps:
        if old <= last < new:
            machine = step.convert(machine)
            if machine is None:
                raise TypeError("convert must return the new state machine")
    return machine


class Migrations:
    """Shared by a node's replicas. `initial` holds the versions the cluster was created with."""

    def __init__(self, plugins: Sequence[Plugin], supported: Versions) -> None:
        self.initial: Versions = ()
        self.plugins = {plugin.name: plugin for plugin in plugins}
        self._supported = supported
        self._removals: dict[str, int] = {}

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

    def will_remove(self, plugin: str, versions: Versions) -> bool:
        """Whether a replica at these versions may skip a plugin, because its removal lies ahead."""
        is_removed = self._removals.get(plugin, 0) > stage_of(versions, plugin).removals
        return is_removed and cluster_version(versions) >= rules.REMOVABLE_PLUGINS

    def require(self, versions: Versions) -> None:
        """Raises `UnsupportedVersion`."""
        if failure := check_support(self._supported, versions):
            raise UnsupportedVersion(failure.text)
