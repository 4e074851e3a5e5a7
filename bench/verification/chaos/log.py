"""What a client process writes down of its operations, and by which clock.

The law: a record is on file before the request leaves, so that a client that is killed has told of
everything that may have been done.
"""

from __future__ import annotations

import os
import time
from typing import Any

import msgspec

from ....clients.errors import CoterieError, is_definite
from ..histories.history import Record, Value, encode


class Log:
    """The records of one client process, appended to a file line by line."""

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._number = 0

    def begin(self, process: str, key: str, action: str, **arguments: Value) -> Record:
        """An operation is about to be asked for."""
        self._number += 1
        return self.write(
            Record(
                process=process,
                number=self._number,
                key=key,
                action=action,
                arguments=arguments,
                invoked=now(),
            )
        )

    def done(self, record: Record, result: Value = None) -> Record:
        """It was answered."""
        return self.write(
            msgspec.structs.replace(record, returned=now(), outcome="done", result=result)
        )

    def failed(self, record: Record, error: CoterieError) -> Record:
        """It raised: it surely was not done, or nobody knows."""
        outcome: Any = "refused" if is_definite(error) else "unknown"
        return self.write(msgspec.structs.replace(record, returned=now(), outcome=outcome))

    def refused(self, record: Record) -> Record:
        """It surely was not done."""
        return self.write(msgspec.structs.replace(record, returned=now(), outcome="refused"))

    def write(self, record: Record) -> Record:
        """Write a record, in place of what was written of it before."""
        os.write(self._file, encode(record))
        return record


def now() -> int:
    """Nanoseconds of the clock that all processes of this machine share."""
    return time.monotonic_ns()
