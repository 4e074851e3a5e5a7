"""The queue plugin's use of a node's body files: one reader, and the jobs of each led partition."""

from __future__ import annotations

from collections.abc import Callable

from ...plugin import FOREVER, GroupId, Port
from ...replica.body_files import BodySource, RepairSource
from .losses import Losses
from .peeks import Peeks
from .reader import BodyReader
from .spilling import Spiller, SpillSettings
from .unreadable import UnreadableMarker

CACHE_IDLE_S = 2.0
"""The cache of blocks is emptied when it has not been used for this long."""


class BodyDisk:
    """`wake` gives the plugin a turn."""

    def __init__(
        self,
        source: BodySource,
        repair: RepairSource,
        settings: SpillSettings,
        reader: BodyReader,
        wake: Callable[[], object],
    ) -> None:
        self.source = source
        self.reader = reader
        self.peeks = Peeks(self.reader)
        self.spillers: dict[GroupId, Spiller] = {}
        self.markers: dict[GroupId, UnreadableMarker] = {}
        self.losses: dict[GroupId, Losses] = {}
        self._repair = repair
        self._settings = settings
        self._wake = wake
        self._clear_cache_at = 0.0

    @property
    def buffered_bytes(self) -> int:
        """Bodies in memory on their way to or from the disk."""
        return self.source.unwritten_bytes + self.reader.cached_bytes

    def lead(self, port: Port, group: GroupId, is_short_of_disk: Callable[[GroupId], bool]) -> None:
        self.spillers[group] = Spiller(
            port, group, self.source, self._settings, self._wake, is_short_of_disk
        )
        self.markers[group] = UnreadableMarker(port, group, self.source, self._repair, self._wake)
        self.losses[group] = Losses(port, group, self._repair, self.spillers[group], self._wake)

    def stop_leading(self, group: GroupId) -> None:
        if group in self.spillers:
            self.spillers.pop(group).closed = True
            self.markers.pop(group).closed = True
            self.losses.pop(group).close()

    @property
    def cache_deadline(self) -> float:
        return self._clear_cache_at if self.reader.cached_bytes else FOREVER

    def on_deadline(self, now: float, resident_max: int) -> None:
        if now >= self._clear_cache_at:
            self._clear_cache_at = now + CACHE_IDLE_S
            self.reader.clear_if_unused()
        for spiller in self.spillers.values():
            spiller.on_deadline(resident_max)
        for marker in self.markers.values():
            marker.on_deadline()
