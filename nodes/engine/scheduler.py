"""Decides which plugins run at the end of a turn.

A plugin is skipped unless it was called, one of its groups changed or its deadline has come. Most
turns involve only the plugins of group 0 or only those of the partitions.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.plugin import CONTROL, GroupId, Plugin

IDLE_S = 0.05
"""Every plugin runs at this interval anyway, because some do incremental work."""

FOREVER = float("inf")


class PluginGroup:
    """The plugins of one placement.

    `active` means they have had an event since their last flush. `wanted` caches their earliest
    deadline while `deadline_known`.
    """

    __slots__ = ("active", "deadline_known", "plugins", "wanted")

    def __init__(self, plugins: Sequence[Plugin]) -> None:
        self.plugins = plugins
        self.active = True
        self.deadline_known = False
        self.wanted = FOREVER

    def wake(self) -> None:
        self.active = True
        self.deadline_known = False


class Scheduler:
    """Schedules all plugins of an engine except Raft."""

    def __init__(self, plugins: Sequence[Plugin]) -> None:
        self._control = PluginGroup([plugin for plugin in plugins if plugin.placement == "control"])
        self._partitioned = PluginGroup([p for p in plugins if p.placement == "partitioned"])
        self._plugin_groups = (self._control, self._partitioned)
        self._idle_at = 0.0

    def called(self, plugin: Plugin) -> None:
        (self._control if plugin.placement == "control" else self._partitioned).wake()

    def changed(self, group: GroupId) -> None:
        """Wake the plugins affected by a group. Those of group 0 watch all groups."""
        self._control.wake()
        if group != CONTROL:
            self._partitioned.wake()

    def awake(self, now: float) -> list[Plugin]:
        """Return the plugins to run in this turn and invalidate their cached deadlines."""
        idle = now >= self._idle_at
        if idle:
            self._idle_at = now + IDLE_S
        found: list[Plugin] = []
        for plugin_group in self._plugin_groups:
            if idle or plugin_group.active or plugin_group.wanted <= now:
                plugin_group.active = plugin_group.deadline_known = False
                found += plugin_group.plugins
        return found

    def deadline(self) -> float:
        """The earliest deadline of any plugin."""
        for plugin_group in self._plugin_groups:
            if not plugin_group.deadline_known:
                plugin_group.deadline_known = True
                wanted = [plugin.deadline() for plugin in plugin_group.plugins]
                plugin_group.wanted = min([at for at in wanted if at is not None], default=FOREVER)
        return min(self._control.wanted, self._partitioned.wanted)
