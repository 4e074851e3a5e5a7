"""Periodic chores that need the operating system: measuring the disk, and freeing memory."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable

from ...bus.timers import until_next_period
from ...protocols.bodies.service import BodyService
from ...protocols.bodies.store import Bodies
from ...protocols.limits.catalog import ALLOWANCE_BYTES, ALLOWANCE_DIVISOR
from ...protocols.queue.quotas import MEMORY_BYTES, RESIDENT_DIVISOR
from ...protocols.replica.room import Room
from ..config.configuration import NodeConfiguration
from ..storage.log import SEGMENTS_MAX
from ..storage.room import LOG_ROOM_BYTES, Budget, Usage
from ..storage.snapshot_tasks import Execute
from ..storage.snapshots import KEPT
from ..storage.space import SpaceMonitor
from ..system import release_free_memory

PERIOD_S = 2.0

CACHE_BYTES = 256 << 20
"""The assumed size of the caches, if they have no limit."""


def budget_of(configuration: NodeConfiguration) -> Budget:
    queues = configuration.queue_memory_bytes or MEMORY_BYTES
    state = queues + (configuration.cache_memory_bytes or CACHE_BYTES)
    resident = queues // RESIDENT_DIVISOR
    return Budget(
        # A segment is at least as large as a batch, whatever the setting.
        log_bytes=(SEGMENTS_MAX + 2) * max(configuration.segment_bytes, LOG_ROOM_BYTES),
        snapshot_bytes=(KEPT + 1) * state,
        # A full disk must not shrink the allowance.
        least_bytes=max(resident, ALLOWANCE_DIVISOR * ALLOWANCE_BYTES),
        limit_bytes=configuration.queue_disk_bytes,
    )


class Housekeeping:
    """Tells `bodies` and their `owners` how much disk space they have, and calls `on_period`."""

    def __init__(
        self,
        configuration: NodeConfiguration,
        loop: asyncio.AbstractEventLoop,
        execute: Execute,
        owners: BodyService,
        bodies: Bodies,
        space: SpaceMonitor,
        on_period: Callable[[], None] = lambda: None,
    ) -> None:
        self._configuration = configuration
        self._loop = loop
        self._execute = execute
        self._owners = owners
        self._bodies = bodies
        self._space = space
        self._budget = budget_of(configuration)
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._on_period = on_period

    def begin(self) -> None:
        if self._budget.limit_bytes is not None:  # the disk may not tell its size
            self._set_room(Room(limit=self._budget.limit_bytes))
        self._on_done(self._work())

    def end(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _work(self) -> Usage | None:
        """Runs in the disk thread. Returns the disk's usage, if it is known."""
        release_free_memory()
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(self._configuration.data_dir)
            if usage.total:
                return self._space.measure(usage.total, usage.free)
        return None

    def _on_done(self, usage: Usage | None) -> None:
        if usage is not None:
            self._set_room(
                self._space.on_measured(self._budget, usage, self._bodies.stored_bytes())
            )
        self._schedule()

    def _set_room(self, room: Room) -> None:
        self._bodies.room = room
        self._owners.set_room(room)

    def _schedule(self) -> None:
        if not self._closed:
            delay_s = until_next_period(self._loop, PERIOD_S)
            self._timer = self._loop.call_later(delay_s, self._submit)

    def _submit(self) -> None:
        self._on_period()
        try:
            self._execute(self._work, self._on_done)
        except BufferError:  # The disk thread has enough to do; skip this turn.
            self._schedule()
