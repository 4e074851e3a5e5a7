"""Decides which plugins run at the end of a turn.

A plugin is skipped unless it was called, its state changed or its deadline has come. Most turns
involve one plugin or none.

Plugins may also do incremental work in `flush`, so they are polled. One that defines `is_idle()` is
left alone from when that returns True until its next event or deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...protocols.hooks import PluginHooks, has_hook, hook
from ...protocols.plugin import FOREVER, Plugin

POLL_S = 0.05
"""The interval at which plugins that are not idle run anyway."""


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
        self._poll_at = 0.0
        self._polled = dict(self._plugins)
        """Plugins that have run since they were last found idle."""
        self._postponed: dict[str, Plugin] = {}
        self._is_idle: dict[str, Callable[[], bool]] = {
            plugin.name: hook(plugin, PluginHooks.is_idle)
            for plugin in plugins
            if has_hook(plugin, PluginHooks.is_idle)
        }

    def wake(self, name: str) -> None:
        plugin = self._plugins.get(name)
        if plugin is not None:
            self._active[name] = self._stale[name] = plugin

    def wake_lazily(self, name: str) -> None:
        """Run a plugin at the next poll, or at once if it does not define `is_idle`."""
        if name in self._is_idle:
            self._postponed[name] = self._plugins[name]
        else:
            self.wake(name)

    def wake_all(self) -> None:
        self._active.update(self._plugins)
        self._stale.update(self._plugins)

    def wake_control(self) -> None:
        """Wake the plugins that keep their state in group 0."""
        for name, plugin in self._plugins.items():
            if plugin.placement == "control":
                self._active[name] = self._stale[name] = plugin

    def awake(self, now: float) -> Sequence[Plugin]:
        """Return the plugins to run in this turn, in their original order."""
        if now >= self._poll_at:
            self._poll_at = now + POLL_S
            self._poll()
        if now >= self._earliest:
            for name, deadline in self._deadlines.items():
                if now >= deadline:
                    self.wake(name)
        if not self._active:
            return ()
        active, self._active = self._active, {}
        self._stale.update(active)
        self._polled.update(active)
        if len(active) == 1:
            return tuple(active.values())
        return [plugin for name, plugin in self._plugins.items() if name in active]

    def _poll(self) -> None:
        for name in [name for name in self._polled if name in self._is_idle]:
            if self._is_idle[name]():
                del self._polled[name]
        self._active |= self._polled | self._postponed
        self._postponed.clear()

    def deadline(self) -> float:
        """The earliest deadline of any plugin."""
        if self._stale:
            stale, self._stale = self._stale, {}
            for name, plugin in stale.items():
                deadline = plugin.deadline()
                self._deadlines[name] = FOREVER if deadline is None else deadline
            self._earliest = min(self._deadlines.values())
        return self._earliest
