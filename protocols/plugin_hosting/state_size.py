"""Estimates the memory of a plugin's machine, from its snapshots and its operations.

Its number of rows alone would miss large rows. Its last snapshot and the operations since would
count each overwrite again. So the estimate is the smaller of two upper bounds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ..hooks import RECORD_BYTES


class StateSize:
    """One machine's. It is not replicated."""

    def __init__(self) -> None:
        self._saved_bytes = 0
        """Those of the last complete snapshot."""
        self._saved_rows = 0
        self._applied_bytes = 0
        self._included_bytes = 0
        """The part of `_applied_bytes` that the last snapshot includes."""
        self._largest_bytes = 0
        """No later operation was larger."""

    def on_applied(self, size: int) -> None:
        self._applied_bytes += size
        if size > self._largest_bytes:
            self._largest_bytes = size

    def on_restored(self, size: int, rows: int) -> None:
        self._saved_bytes, self._saved_rows = size, rows

    def measure(self, chunks: Iterable[bytes], rows: int) -> Iterator[bytes]:
        """Pass on the chunks of a snapshot that was captured just now."""
        included_bytes = self._applied_bytes

        def measured() -> Iterator[bytes]:
            size = 0
            for chunk in chunks:
                size += len(chunk)
                yield chunk
            self._saved_bytes, self._saved_rows = size, rows
            self._included_bytes = max(self._included_bytes, included_bytes)
            self._largest_bytes = min(self._largest_bytes, self._unsaved_bytes())

        return measured()

    def estimate(self, rows: int) -> int:
        """The bytes of the machine, which now has so many rows."""
        row_bytes = max(self._largest_bytes, self._saved_bytes // max(1, self._saved_rows))
        encoded = min(self._saved_bytes + self._unsaved_bytes(), rows * row_bytes)
        return encoded + rows * RECORD_BYTES

    def _unsaved_bytes(self) -> int:
        return self._applied_bytes - self._included_bytes
