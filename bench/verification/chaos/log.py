"""The history file of a client process."""

from __future__ import annotations

import os
import time
from collections import Counter
from pathlib import Path

from ....clients.errors import CoterieError, Unsupported
from ..histories.history import Record, encode
from ..programs.recorder import Recorder

EVENTS = ".events"


class Log(Recorder):
    """Threads and forked children may share it."""

    def __init__(self, path: str) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._file = os.open(path, flags, 0o600)
        self._events = os.open(Path(path).with_suffix(EVENTS), flags, 0o600)
        super().__init__(now, lambda record: os.write(self._file, encode(record)))

    def failed(self, record: Record, error: CoterieError) -> Record:
        """A workload that is too new for the cluster tests nothing, so that ends the client."""
        if isinstance(error, Unsupported):
            raise RuntimeError(f"the workload is newer than the cluster: {error}")
        return super().failed(record, error)

    def count(self, event: str) -> None:
        """Note something that the report should count."""
        os.write(self._events, f"{event}\n".encode())


def counted(history: Path) -> Counter[str]:
    """The events that were counted beside a history file."""
    path = history.with_suffix(EVENTS)
    return Counter(path.read_text().splitlines() if path.exists() else ())


def now() -> int:
    """Nanoseconds on the monotonic clock that all local processes share."""
    return time.monotonic_ns()
