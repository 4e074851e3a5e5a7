"""The history file of a client process.

A record is written before its request is sent, so even a killed client has recorded every operation
that may have taken effect.
"""

from __future__ import annotations

import itertools
import os
import time
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec

from ....clients.errors import CoterieError, is_definite
from ..histories.history import Record, Value, encode

EVENTS = ".events"


class Log:
    """Threads and forked children may share it."""

    def __init__(self, path: str) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._file = os.open(path, flags, 0o600)
        self._events = os.open(Path(path).with_suffix(EVENTS), flags, 0o600)
        self._numbers = itertools.count(1)

    def count(self, event: str) -> None:
        """Note something that the report should count."""
        os.write(self._events, f"{event}\n".encode())

    def begin(self, process: str, key: str, action: str, **arguments: Value) -> Record:
        """Record an invocation."""
        return self.write(
            Record(
                process=process,
                number=next(self._numbers),
                key=key,
                action=action,
                arguments=arguments,
                invoked=now(),
            )
        )

    def done(self, record: Record, result: Value = None) -> Record:
        return self.write(
            msgspec.structs.replace(record, returned=now(), outcome="done", result=result)
        )

    def failed(self, record: Record, error: CoterieError) -> Record:
        """Record an error as refused if it is definite, else as unknown."""
        outcome: Any = "refused" if is_definite(error) else "unknown"
        return self.write(msgspec.structs.replace(record, returned=now(), outcome=outcome))

    def refused(self, record: Record) -> Record:
        """Record that the operation had no effect."""
        return self.write(msgspec.structs.replace(record, returned=now(), outcome="refused"))

    def write(self, record: Record) -> Record:
        """Append a record, which supersedes earlier lines for the same operation."""
        os.write(self._file, encode(record))
        return record


def counted(history: Path) -> Counter[str]:
    """The events that were counted beside a history file."""
    path = history.with_suffix(EVENTS)
    return Counter(path.read_text().splitlines() if path.exists() else ())


def now() -> int:
    """Nanoseconds on the monotonic clock that all local processes share."""
    return time.monotonic_ns()
