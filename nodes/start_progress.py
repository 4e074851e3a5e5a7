"""Lets those who wait for a node tell a slow start from one that hangs.

While a node loads its data it has no open port. So it writes its progress to the file `starting` in
its data directory, and to its log. It deletes the file once it is healthy. A quick start writes
nothing. `docker/healthcheck.py` reads the file too.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from .monitoring import logs
from .storage.progress import Advance

FILE = "starting"

REPORT_S = 2.0
"""The time before the first report, and between reports."""

STALL_S = 30.0
"""A node whose last report is older makes no progress."""


class StartProgress:
    """Call it only while the node holds the directory's lock."""

    def __init__(self, directory: Path, clock: Callable[[], float]) -> None:
        self._path = directory / FILE
        self._clock = clock
        self._due_at = clock() + REPORT_S

    def step(self, label: str, total: int) -> Advance:
        """A `Progress` that reports a percentage."""
        done = 0

        def advance(size: int) -> None:
            nonlocal done
            done += size
            if self.take_turn():
                self.report(f"{label}, {100 * done // max(total, done, 1)} %")

        return advance

    def take_turn(self) -> bool:
        """Whether a report is due. If so, the next interval begins."""
        now = self._clock()
        if now < self._due_at:
            return False
        self._due_at = now + REPORT_S
        return True

    def report(self, text: str) -> None:
        logs.log(logs.info, "progress", step=text)
        with contextlib.suppress(OSError):  # A node starts on a full disk too.
            self._path.write_text(text, encoding="utf-8")

    def finish(self) -> None:
        forget_progress(self._path.parent)


def recent_progress(directory: Path) -> str | None:
    """What the directory's node is doing, or None unless its start makes progress."""
    path = directory / FILE
    with contextlib.suppress(OSError):
        if abs(time.time() - path.stat().st_mtime) < STALL_S:
            # The file is empty for a moment during each report.
            return path.read_text(encoding="utf-8", errors="replace") or "starting"
    return None


def forget_progress(directory: Path) -> None:
    with contextlib.suppress(OSError):
        (directory / FILE).unlink()
