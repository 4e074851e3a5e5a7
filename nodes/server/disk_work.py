"""Starts and stops the threads and timers that work on a node's disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from ...protocols.plugin import Failure
from ...protocols.records import WriteNumber
from ..monitoring import logs
from ..storage.data_directory import Storage
from ..storage.disk_thread import DiskThread
from ..storage.log_writer import LogWriter
from ..storage.maintenance import DiskMaintenance
from ..storage.space import SpaceMonitor
from ..system import monotonic_s
from .exits import exit_on_disk_error


class DiskWork:
    """The log's writer, and the disk thread with its jobs. A disk error ends the process.

    `schedule` asks for a turn.
    """

    def __init__(
        self,
        storage: Storage,
        loop: asyncio.AbstractEventLoop,
        schedule: Callable[[], None],
        on_durable: Callable[[WriteNumber], None],
    ) -> None:
        self._schedule = schedule
        on_failed = partial(exit_on_disk_error, storage.directory)
        self.thread = DiskThread(loop.call_soon_threadsafe)
        self.space = SpaceMonitor(
            storage.disk,
            storage.log,
            storage.snapshots,
            execute=self.thread.execute,
            call_later=loop.call_later,
            on_change=self._on_space_changed,
            on_failed=on_failed,
        )
        self.maintenance = DiskMaintenance(
            storage.snapshots,
            storage.bodies,
            storage.log,
            execute=self.thread.execute,
            clock=monotonic_s,
            schedule=schedule,
            on_full=self.space.on_full,
            on_failed=on_failed,
        )
        self.writer = LogWriter(
            storage.log,
            on_durable,
            loop.call_soon_threadsafe,
            on_failed=on_failed,
            on_full=self.space.on_full,
            on_long=self.maintenance.on_long,
        )

    def close(self) -> None:
        """Stop the log's thread after its last write, and then the disk thread."""
        self.writer.close()
        self.maintenance.close()
        self.thread.close()

    def _on_space_changed(self, failure: Failure | None) -> None:
        if failure is None:
            logs.log(logs.info, "disk has space")
        else:
            logs.log(logs.error, "disk full", reason=failure.text)
        self._schedule()
