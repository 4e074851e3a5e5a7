"""Measures the disk, and tracks a full one until there is space again.

A disk is full when a write fails or a small log segment would not fit. The reserve, older snapshots
and older segments are then given up, so that the writes under way can finish. It stays full until
the reserve, the next log segment and the file that failed all fit together. A node that starts
without room for its reserve is full too. Nodes and the simulator share this code.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Protocol

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ...protocols.replica.room import Room
from .disk import RETRY_FULL_S, DiskError, DiskFull, disk_error
from .log import Log
from .room import Budget, Usage, divide, log_may_grow
from .snapshot_tasks import Execute
from .snapshots import SnapshotStore

PROBES_MAX = 14
"""A file that has not failed again in this many probes is no longer needed: retries come sooner."""


class Reserve(Protocol):
    def release_reserve(self) -> object: ...

    def restore_reserve(self) -> None: ...

    def reserved_bytes(self) -> int: ...

    def has_room(self, size: int) -> bool: ...


class SpaceMonitor:
    """`failure` is the response to writes while the disk is full, otherwise None."""

    def __init__(
        self,
        reserve: Reserve,
        log: Log,
        snapshots: SnapshotStore,
        *,
        execute: Execute,
        call_later: Callable[[float, Callable[[], None]], object],
        on_change: Callable[[Failure | None], None],
        on_failed: Callable[[Exception], None],
    ) -> None:
        self.failure: Failure | None = None
        self._reserve = reserve
        self._log = log
        self._snapshots = snapshots
        self._execute = execute
        self._call_later = call_later
        self._on_change = on_change
        self._on_failed = on_failed
        self._snapshot_bytes = 0
        self._probes_left = 0
        self._failed_again = False

    def measure(self, total: int, free: int) -> Usage:
        """Runs in the disk thread. The result, which lacks the bodies, must reach `on_measured`."""
        return Usage(
            total,
            free,
            bodies=0,
            log=self._log.stored_bytes,
            snapshots=self._snapshots.stored_bytes(),
            reserve=self._reserve.reserved_bytes(),
        )

    def on_measured(self, budget: Budget, usage: Usage, body_bytes: int) -> Room:
        least = self._log.least_segment_bytes
        # `free` leaves out the blocks that only root may use.
        short = usage.free < least and not self._reserve.has_room(least)
        if self.failure is None and (short or not usage.reserve):
            self.on_full(_no_room())
        self._log.short_of_room = self.failure is not None or usage.free < budget.log_bytes // 2
        self._log.has_room_to_grow = log_may_grow(budget, usage)
        return divide(budget, usage._replace(bodies=body_bytes))

    def on_full(self, error: DiskFull) -> None:
        if error.snapshot_bytes:
            self._snapshot_bytes = max(self._snapshot_bytes, error.snapshot_bytes)
            self._probes_left = PROBES_MAX
        self._failed_again = True
        if self.failure is None:
            self.failure = Failure(Code.DISK_FULL, f"disk full on {self._log.node}: {error}")
            self._log.short_of_room = True
            self._wait()
            self._on_change(self.failure)

    def _wait(self) -> None:
        self._call_later(RETRY_FULL_S, self._start_probe)
        self._reserve.release_reserve()

    def _start_probe(self) -> None:
        self._probes_left -= 1
        if self._probes_left < 0:
            self._snapshot_bytes = 0
        self._failed_again = False
        self._execute(self._probe, self._on_probed)

    def _probe(self) -> DiskError | None:
        error = self._allocate()
        if isinstance(error, DiskFull):
            self._reserve.release_reserve()  # the next disk job may be a snapshot that needs it
        return error

    def _allocate(self) -> DiskError | None:
        """Allocate for real, because free space says nothing of quotas and file size limits."""
        try:
            for record in self._log.snapshots():
                self._snapshots.drop_older(record.group, record.snapshot)
            if self._log.stalled:
                return _no_room()  # the log needs any free space first
            self._reserve.restore_reserve()
            self._log.prepare()
            if not self._reserve.has_room(self._log.least_segment_bytes):
                return _no_room()
            if self._snapshot_bytes:
                self._snapshots.probe(self._snapshot_bytes)
        except OSError as error:
            return disk_error("checking for free space", error)
        except DiskError as error:
            return error
        return None

    def _on_probed(self, error: DiskError | None) -> None:
        if error is not None and not isinstance(error, DiskFull):
            self._on_failed(error)
        elif error is not None or self._failed_again:
            self._wait()
        else:
            self.failure, self._snapshot_bytes = None, 0
            self._log.short_of_room = False
            self._on_change(None)


def _no_room() -> DiskFull:
    return DiskFull("checking for free space", OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
