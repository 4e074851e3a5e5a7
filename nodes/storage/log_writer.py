"""Writes and syncs the WAL in a dedicated thread, in submission order.

A second thread creates and deletes segments, so that writes do not wait for that.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Any, TypeAlias

from ...protocols.records import GroupId, Record, WriteNumber
from .disk import RETRY_FULL_S, DiskError, DiskFull
from .log import Log

Write: TypeAlias = tuple[WriteNumber, Sequence[Record]]

HANGS_S = 5.0
"""A node transfers its leaderships when a write takes longer than this."""

WAIT_S = 0.003
"""The longest that the loop waits for a write."""

RECENT_WRITES, RECENT_S = 7, 30.0

STALLED_RECORDS_MAX = 1_000_000
"""The writer fails when more records than this wait for space."""

FIRST_RETRY_S = 0.002
"""A stall releases the reserve. The log must take it before the program that filled the disk."""

COMPACTION_RETRY_S = 1.0
"""The interval between compaction requests for the same segment."""

QUIET_S, QUIET_BYTES = 4.0, 1 << 20
"""An oversized log shrinks after an interval in which no more than this was written."""

SHRINK_POLL_S = 0.2


class LogWriter:
    """Group commit: records submitted during one sync form the next batch.

    Callbacks go through `call_soon_threadsafe`:

    - `on_durable(n)`: all writes up to n are durable.
    - `on_failed(error)`: called once; nothing more is written.
    - `on_full(error)`: no new segment fits; `error.room` bytes remain. A write that does not
      fit waits for space.
    - `on_long(groups)`: these groups need compaction (`Log.pinning`).

    Submissions are never rejected, because Raft already relies on them. The backlog is bounded
    upstream by replication windows, `Settings.uncommitted_bytes`, and the node rejecting client
    writes while `backlog` is high.
    """

    def __init__(
        self,
        log: Log,
        on_durable: Callable[[WriteNumber], None],
        call_soon_threadsafe: Callable[..., Any],
        *,
        on_failed: Callable[[Exception], None],
        on_full: Callable[[DiskFull], None] | None = None,
        on_long: Callable[[list[GroupId]], None] | None = None,
    ) -> None:
        self.failed: Exception | None = None
        self.full = False
        """True while the disk has no space for the next segment."""
        self.durable: WriteNumber = 0
        self.notify = True
        """Whether to call `on_durable`. After setting it, read `durable` to miss no write."""
        self._log = log
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._on_full = on_full
        self._on_long = on_long
        self._last_request: tuple[int, float] = (0, 0.0)
        self._interval = (time.monotonic(), 0)
        """When the current interval of `QUIET_S` began, and the bytes written until then."""
        self._call = call_soon_threadsafe
        self._queue: SimpleQueue[Write | None] = SimpleQueue()
        self._closing = threading.Event()
        self._is_awaited = False
        self._awaited: SimpleQueue[WriteNumber] = SimpleQueue()
        self._last_write_s = 0.0
        self._submitted = 0
        self._written = 0
        self._times: deque[float] = deque(maxlen=1024)
        self._quantiles = (0.0, 0.0)
        self._quantiles_of = 0
        self._began = float("inf")
        self._ended = 0.0
        self._idle_s: float | None = QUIET_S
        """How long to wait for a write. None unless the log may have to shrink meanwhile."""
        self._allocator: threading.Thread | None = None
        self._allocator_error: DiskError | None = None
        self._thread = threading.Thread(target=self._run, name="coterie-log", daemon=True)
        self._thread.start()

    @property
    def backlog(self) -> int:
        """Records submitted and not yet durable."""
        return self._submitted - self._written

    @property
    def hangs(self) -> bool:
        """Whether the present write has taken longer than `HANGS_S`."""
        return self.waited_s > HANGS_S

    @property
    def waited_s(self) -> float:
        """How long the present write has taken so far, or 0."""
        return max(0.0, time.perf_counter() - self._began)

    def recent_write_s(self) -> float:
        """The median of the last few writes, or 0 if they are old."""
        times = sorted(list(self._times)[-RECENT_WRITES:])
        if len(times) < RECENT_WRITES or time.perf_counter() > self._ended + RECENT_S:
            return 0.0
        return times[RECENT_WRITES // 2]

    def submit(self, write_number: WriteNumber, records: Sequence[Record]) -> None:
        """Queue records from the loop's thread, with increasing numbers. No-op after a failure."""
        if self.failed is not None:
            return
        self._submitted += len(records)
        self._queue.put((write_number, records))

    @property
    def is_quick(self) -> bool:
        """Whether a write is likely to end within `WAIT_S`."""
        is_idle = self._submitted == self._written and self._began == float("inf")
        return is_idle and self._last_write_s < WAIT_S and self.failed is None

    def submit_and_wait(self, write_number: WriteNumber, records: Sequence[Record]) -> None:
        """As `submit`, and wait up to `WAIT_S` for the write. It turns `notify` off."""
        self.notify, self._is_awaited = False, True
        self.submit(write_number, records)
        try:
            while self._awaited.get(timeout=WAIT_S) < write_number:
                pass  # That one ended just after its wait.
        except Empty:
            pass
        self._is_awaited = False

    def write_times(self) -> tuple[float, float]:
        """Median and 99th percentile of the last 1,024 writes with their sync, in seconds.

        The percentile is at least the time of the present write, which may never end.
        """
        written = self._written
        if written != self._quantiles_of:
            times = sorted(self._times)
            self._quantiles_of = written
            self._quantiles = times[len(times) // 2], times[len(times) * 99 // 100]
        return self._quantiles[0], max(self._quantiles[1], self.waited_s)

    def close(self) -> None:
        """Write what is queued, close the log, end the thread. Idempotent."""
        self._closing.set()
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        try:
            while self._write_all(*self._take()):
                pass
            self._log.close()
        except Exception as error:  # includes bugs: the node must stop
            self.failed = error
            self._call(self._on_failed, error)
        if self._allocator is not None:
            self._allocator.join()

    def _take(self) -> tuple[list[Write], bool]:
        """Wait for writes. Returns all queued ones, and False if the writer is closing."""
        taken: list[Write] = []
        try:
            write = self._queue.get(timeout=self._idle_s)
            while write is not None:
                taken.append(write)
                if self._queue.empty():
                    return taken, True
                write = self._queue.get_nowait()
        except Empty:
            return taken, True
        return taken, False

    def _write_all(self, writes: list[Write], keep_running: bool) -> bool:
        """Write them as one batch."""
        if writes:
            records = [record for _, records in writes for record in records]
            if records:
                self._began = began = time.perf_counter()
                try:
                    self._log.write(self._log.encode(records))
                except DiskFull as error:
                    if not self._wait_for_space(error):
                        return False
                self._began = float("inf")
                self._ended = time.perf_counter()
                self._last_write_s = self._ended - began
                self._times.append(self._last_write_s)
                self._written += len(records)
            self.durable = writes[-1][0]
            if self.notify:
                self._call(self._on_durable, self.durable)
            elif self._is_awaited:
                self._awaited.put(self.durable)
        elif not keep_running:
            return False
        self._request_compaction()
        self._began = time.perf_counter()  # These steps may sync too, and hold up the next write.
        try:
            self._maintain_segments()
            self._shrink_if_quiet()
        except DiskFull as error:
            return self._wait_for_space(error) and keep_running
        finally:
            self._began = float("inf")
        return keep_running

    def _shrink_if_quiet(self) -> None:
        log, now = self._log, time.monotonic()
        began, written = self._interval
        if now >= began + QUIET_S:
            self._interval = now, log.written_bytes
            quiet = log.written_bytes - written <= QUIET_BYTES
            if quiet and log.oversized and self._allocator is None:
                log.shrink()
            # The allocator may yet make the log oversized.
            unsettled = self._allocator is not None or log.shrinking or log.oversized
            self._idle_s = SHRINK_POLL_S if unsettled else None
        elif self._idle_s is None:
            self._idle_s = QUIET_S

    def _wait_for_space(self, error: DiskFull) -> bool:
        """Retry a stalled write until it succeeds. Returns False if the writer closes first."""
        if self._on_full is not None:
            self._call(self._on_full, error)
        pause_s = FIRST_RETRY_S
        while self._log.stalled and self.backlog <= STALLED_RECORDS_MAX:
            if self._closing.wait(pause_s):
                return False
            pause_s = min(2 * pause_s, RETRY_FULL_S)
            with contextlib.suppress(DiskFull):
                self._log.resume()
                return True
        raise error

    def _request_compaction(self) -> None:
        """Request compaction when the oldest segment changes, then once per second."""
        oldest, now = self._log.oldest, time.monotonic()
        if self._on_long is None or (
            oldest == self._last_request[0] and now < self._last_request[1] + COMPACTION_RETRY_S
        ):
            return
        groups = self._log.pinning()
        if groups:
            self._last_request = oldest, now
            self._call(self._on_long, groups)

    def _maintain_segments(self) -> None:
        """Preallocate the next segment and delete obsolete ones in the background."""
        if self._allocator is None:
            wants = self._log.wants_segment
            if not wants:
                self.full = False
            if self._log.release() or (wants and not self.full):
                self._allocator = threading.Thread(
                    target=self._maintain, name="coterie-log-segment"
                )
                self._allocator.start()
        elif not self._allocator.is_alive():
            self._allocator = None
            error, self._allocator_error = self._allocator_error, None
            if isinstance(error, DiskFull):
                self.full = True
                if self._on_full is not None:
                    self._call(self._on_full, error)
            elif error is not None:
                raise error

    def _maintain(self) -> None:
        try:
            self._log.remove_released()
            if not self.full:
                self._log.prepare()
        except DiskError as error:
            self._allocator_error = error
