"""Periodic chores that need the operating system: the queues' disk limit, and freeing memory."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable

from ...protocols.queue.quotas import Quotas
from ..config.configuration import NodeConfiguration
from ..storage.log import SEGMENTS_MAX
from ..storage.snapshot_tasks import Execute
from ..storage.snapshots import KEPT
from ..system import release_free_memory

PERIOD_S = 2.0

CACHE_BYTES = 256 << 20
"""The assumed size of the caches, if they have no limit."""


def default_disk_limit(configuration: NodeConfiguration, total: int, free: int, used: int) -> int:
    """What queues may use of a disk, on which their files take `used` bytes now.

    The margin holds the WAL and every snapshot at their largest, or else half of a small disk. A
    backlog that fits in memory is allowed in any case, because the margin covers it.
    """
    state = configuration.queue_memory_bytes + (configuration.cache_memory_bytes or CACHE_BYTES)
    margin = (SEGMENTS_MAX + 2) * configuration.segment_bytes + (KEPT + 1) * state
    return max(used + free - min(margin, total // 2), configuration.queue_memory_bytes // 4)


class Housekeeping:
    """`stored_bytes` gives the size of the body files on disk."""

    def __init__(
        self,
        configuration: NodeConfiguration,
        loop: asyncio.AbstractEventLoop,
        execute: Execute,
        quotas: Quotas,
        stored_bytes: Callable[[], int],
    ) -> None:
        self._configuration = configuration
        self._loop = loop
        self._execute = execute
        self._quotas = quotas
        self._stored_bytes = stored_bytes
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def begin(self) -> None:
        self._on_done(self._work())

    def end(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _work(self) -> tuple[int, int] | None:
        """Runs in the disk thread. Returns the disk's total and free bytes, if they are known."""
        release_free_memory()
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(self._configuration.data_dir)
            if usage.total:
                return usage.total, usage.free
        return None

    def _on_done(self, usage: tuple[int, int] | None) -> None:
        configuration = self._configuration
        if configuration.queue_disk_bytes is not None:
            self._quotas.disk_bytes = configuration.queue_disk_bytes
        elif usage is not None:
            used = self._stored_bytes()
            self._quotas.disk_bytes = default_disk_limit(configuration, *usage, used)
        self._schedule()

    def _schedule(self) -> None:
        if not self._closed:
            self._timer = self._loop.call_later(PERIOD_S, self._submit)

    def _submit(self) -> None:
        try:
            self._execute(self._work, self._on_done)
        except BufferError:  # The disk thread has enough to do; skip this turn.
            self._schedule()
