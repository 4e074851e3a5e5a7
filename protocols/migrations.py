"""Gives a replica the state machines for the versions in force at its position in the log.

Entries and snapshots are always read by the machine of the version that wrote them. All replicas
convert their state at the same entry, so they stay identical.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from .faults import UnsupportedVersion as UnsupportedVersion
from .plugin import CONTROL, GroupId, Migration, Plugin, StateMachine
from .records import Configuration
from .versions import Versions, check_support


class Migrations:
    """Shared by a node's replicas. `initial` holds the versions the cluster was created with."""

    def __init__(self, plugins: Sequence[Plugin], supported: Versions) -> None:
        self.initial: Versions = ()
        self._supported = dict(supported)
        self._steps: dict[str, Mapping[int, Migration]] = {
            plugin.name: getattr(plugin, "migrations", {}) for plugin in plugins
        }

    def versions(self, group: GroupId, payload: bytes) -> Versions:
        """The versions that a configuration entry puts in force. Raises `UnsupportedVersion`.

        A partition lists none until its first upgrade, so group 0 must be read first.
        """
        configuration = msgspec.msgpack.decode(payload, type=Configuration)
        if group == CONTROL:
            self.initial = configuration.initial_plugins or configuration.plugins
        versions = configuration.plugins or self.initial
        ours = tuple(pair for pair in self._supported.items() if pair[0] in dict(versions))
        failure = check_support(ours, versions)
        if failure is not None:
            raise UnsupportedVersion(failure.text)
        return versions

    def migrate(
        self, plugin: str, group: GroupId, machine: StateMachine, old: int | None, new: int
    ) -> StateMachine:
        """The machine for version `new`. `old` is None for an empty one of the newest version."""
        steps = sorted(self._steps.get(plugin, {}).items())
        if old is None:
            return next((step.machine(group) for last, step in steps if last >= new), machine)
        for last, step in steps:
            if old <= last < new:
                machine = step.convert(machine)
        return machine
