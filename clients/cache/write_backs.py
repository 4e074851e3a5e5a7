"""One client's dirty lines and lost write-backs, across all its cache objects."""

from __future__ import annotations

from ..core.cache.plugin import PLUGIN, CacheClientPlugin
from ..errors import DirtyLost
from ..runtime.driver import Driver
from ..runtime.state import ClientState


class WriteBacks(ClientState):
    """Keeps losses until they are reported, even if the cache plugin is replaced."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.lost: dict[str, DirtyLost] = {}
        """By cache, lost write-backs that have not been raised yet."""

    def raise_lost(self) -> None:
        """Raise the losses of all caches, once."""
        # One by one: other threads may add or take a loss meanwhile.
        taken = [self.lost.pop(cache, None) for cache in list(self.lost)]
        if errors := [error for error in taken if error is not None]:
            first, *others = errors
            for other in others:
                first.add_note(str(other))
            raise first

    def after_fork(self) -> None:
        self.lost.clear()

    def has_unsent_writes(self) -> bool:
        plugin: CacheClientPlugin | None = self._driver.plugins.get(PLUGIN)
        return plugin is not None and plugin.has_dirty_lines()

    def on_closed(self) -> None:
        """At exit, or for a dropped client, there is no caller to raise to."""
        if (plugin := self._driver.plugins.get(PLUGIN)) is not None:
            plugin.forget()
        for error in list(self.lost.values()):
            self._driver.host.warn(f"DirtyLost: {error}")
