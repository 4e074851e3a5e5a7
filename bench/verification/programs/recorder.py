"""Records what a program asks of the cluster, and what it learns.

A record is written before its request is sent, so even a killed client has recorded every operation
that may have taken effect.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from ....clients.errors import CoterieError, is_definite
from ..histories.history import Record, Value


class Recorder:
    """`now` gives nanoseconds. A stored record supersedes earlier ones of the same operation."""

    def __init__(self, now: Callable[[], int], store: Callable[[Record], object]) -> None:
        self._now = now
        self._store = store
        self._numbers = itertools.count(1)

    def begin(self, process: str, key: str, action: str, **arguments: Value) -> Record:
        """Record an invocation."""
        number, now = next(self._numbers), self._now()
        record = Record(
            process=process, number=number, key=key, action=action, arguments=arguments, invoked=now
        )
        return self.write(record)

    def done(self, record: Record, result: Value = None) -> Record:
        return self.write(replace(record, returned=self._now(), outcome="done", result=result))

    def failed(self, record: Record, error: CoterieError) -> Record:
        """Record an error as refused if it is definite, else as unknown."""
        outcome = "refused" if is_definite(error) else "unknown"
        return self.write(replace(record, returned=self._now(), outcome=outcome))

    def refused(self, record: Record) -> Record:
        """Record that the operation had no effect."""
        return self.write(replace(record, returned=self._now(), outcome="refused"))

    @contextlib.contextmanager
    def failures_of(self, *records: Record) -> Iterator[None]:
        """Record a `CoterieError` of the block as their outcome, and raise it."""
        try:
            yield
        except CoterieError as error:
            for record in records:
                self.failed(record, error)
            raise

    def write(self, record: Record) -> Record:
        self._store(record)
        return record
