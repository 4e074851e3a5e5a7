"""Which plugins the end of a turn looks at, and when they want the next one.

The law: a plugin that nobody called since it was last looked at, in whose groups nothing changed,
and whose deadline has not come, has nothing to say, and wants its next turn when it wanted it
before. In most turns something happens to the plugins of group 0 only, or of partitions only.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.plugin import CONTROL, GroupId, Plugin

IDLE_S = 0.05
"""Every plugin is looked at so often in any case: some do a little of their work in each turn."""

FOREVER = float("inf")


class PluginGroup:
    """The plugins of one placement. `stirred`: something happened to them since a turn's end last
    looked at them; `asked`: nothing did since they told when they want a turn: `wanted`."""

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
    """For the plugins of one engine, but for the one that owns the log."""

    def __init__(self, plugins: Sequence[Plugin]) -> None:
        self._control = PluginGroup([plugin for plugin in plugins if plugin.placement == "control"])
        self._partitioned = PluginGroup([p for p in plugins if p.placement == "partitioned"])
        self._plugin_groups = (self._control, self._partitioned)
        self._idle_at = 0.0

    def called(self, plugin: Plugin) -> None:
        """Something happens to this plugin."""
        (self._control if plugin.placement == "control" else self._partitioned).wake()

    def changed(self, group: GroupId) -> None:
        """The state of a group changes. Plugins of group 0 look after all groups."""
        self._control.wake()
        if group != CONTROL:
            self._partitioned.wake()

    def awake(self, now: float) -> list[Plugin]:
        """Whom the end of this turn looks at. Their deadlines are asked for anew after it."""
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
        """When a plugin wants a turn though nothing came."""
        for plugin_group in self._plugin_groups:
            if not plugin_group.deadline_known:
                plugin_group.deadline_known = True
                wanted = [plugin.deadline() for plugin in plugin_group.plugins]
                plugin_group.wanted = min([at for at in wanted if at is not None], default=FOREVER)
        return min(self._control.wanted, self._partitioned.wanted)
