"""Tracks a full disk from the first failed write until there is space again.

The reserve is released at once, so that the node can still transfer leadership and follow. The disk
counts as full until the reserve, the next log segment and the failed snapshot all fit together.
Nodes and the simulator share this code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from .disk import RETRY_FULL_S, DiskError, DiskFull, disk_error
from .log import Log
from .snapshot_tasks import Execute
from .snapshots import SnapshotStore


class Reserve(Protocol):
    def release_reserve(self) -> object: ...

    def restore_reserve(self) -> None: ...


class SpaceMonitor:
    """`failure` is the response to client writes while the disk is full, otherwise None."""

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
        self._failed_again = False

    def on_full(self, error: DiskFull) -> None:
        self._snapshot_bytes = max(self._snapshot_bytes, error.snapshot_bytes)
        self._failed_again = True
        if self.failure is None:
            self.failure = Failure(Code.DISK_FULL, f"disk full on {self._log.node}: {error}")
            self._wait()
            self._on_change(self.failure)

    def _wait(self) -> None:
        self._call_later(RETRY_FULL_S, self._start_probe)
        self._reserve.release_reserve()

    def _start_probe(self) -> None:
        if self._log.stalled:
            self._wait()  # the log needs any free space first
        else:
            self._failed_again = False
            self._execute(self._probe, self._on_probed)

    def _probe(self) -> DiskError | None:
        """Allocate for real, because free space says nothing of quotas and file size limits."""
        try:
            self._reserve.restore_reserve()
            self._log.prepare()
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
            self._on_change(None)
