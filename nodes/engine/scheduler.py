"""Decides which plugins run at the end of a turn.

A plugin is skipped unless it was called, its state changed or its deadline has come. Most turns
involve one plugin or none.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.plugin import Plugin

IDLE_S = 0.05
"""Every plugin runs at this interval anyway, because some do incremental work."""

FOREVER = float("inf")


class Scheduler:
    """Schedules all plugins of an engine except Raft, and caches their deadlines."""

    def __init__(self, plugins: Sequence[Plugin]) -> None:
        self._plugins = {plugin.name: plugin for plugin in plugins}
        self._active = dict(self._plugins)
        """Plugins with an event since their last flush."""
        self._stale = dict(self._plugins)
        """Plugins whose cached deadline may be out of date."""
        self._deadlines = dict.fromkeys(self._plugins, FOREVER)
        self._earliest = FOREVER
        self._idle_at = 0.0

    def wake(self, name: str) -> None:
        plugin = self._plugins.get(name)
        if plugin is not None:
            self._active[name] = self._stale[name] = plugin

    def wake_all(self) -> None:
        self._active.update(self._plugins)
        self._stale.update(self._plugins)

    def awake(self, now: float) -> Sequence[Plugin]:
        """Return the plugins to run in this turn, in their original order."""
        if now >= self._idle_at:
            self._idle_at = now + IDLE_S
            self.wake_all()
        elif now >= self._earliest:
            for name, deadline in self._deadlines.items():
                if now >= deadline:
                    self.wake(name)
        if not self._active:
            return ()
        active, self._active = self._active, {}
        self._stale.update(active)
        if len(active) == 1:
            return tuple(active.values())
        return [plugin for name, plugin in self._plugins.items() if name in active]

    def deadline(self) -> float:
        """The earliest deadline of any plugin."""
        if self._stale:
            stale, self._stale = self._stale, {}
            for name, plugin in stale.items():
                deadline = plugin.deadline()
                self._deadlines[name] = FOREVER if deadline is None else deadline
            self._earliest = min(self._deadlines.values())
        return self._earliest
