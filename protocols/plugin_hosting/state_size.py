"""Estimates the memory of a plugin's machine, from its snapshots and its operations.

Its number of rows alone would miss large rows. Its last snapshot and the operations since would
count each overwrite again. So the estimate is the smaller of two upper bounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from ..hooks import RECORD_BYTES

CHUNK_COPIES = 3
"""A node holds so many while it saves or loads a chunk."""

CHUNK_ROWS = 1_000
"""Assumed until a snapshot has shown the size of the chunks."""

SMALL_BYTES = 4 << 20


class StateSize:
    """The estimate for one machine. It is not replicated."""

    def __init__(self) -> None:
        self._saved_bytes = 0
        """Those of the last complete snapshot."""
        self._saved_rows = 0
        self._applied_bytes = 0
        self._included_bytes = 0
        """The part of `_applied_bytes` that the last snapshot includes."""
        self._largest_bytes = 0
        """No later operation was larger."""
        self._copied_part: float | None = None
        """What the last snapshot held in memory at once, as a multiple of its size."""

    def on_applied(self, size: int) -> None:
        self._applied_bytes += size
        if size > self._largest_bytes:
            self._largest_bytes = size

    def on_saved(self, size: int, rows: int, largest_chunk: int) -> None:
        self._saved_bytes, self._saved_rows = size, rows
        self._copied_part = CHUNK_COPIES * largest_chunk / size if size else None

    def measure(self, chunks: Iterable[bytes], rows: int, is_lazy: bool) -> Iterator[bytes]:
        """Pass on the chunks of a snapshot that was captured just now. Unless it `is_lazy`, they
        are all in memory at once."""
        included_bytes = self._applied_bytes

        def measured() -> Iterator[bytes]:
            size = largest_chunk = 0
            for chunk in chunks:
                size += len(chunk)
                largest_chunk = max(largest_chunk, len(chunk))
                yield chunk
            self.on_saved(size, rows, largest_chunk)
            if self._copied_part is not None and not is_lazy:
                self._copied_part = max(self._copied_part, 1.0)
            self._included_bytes = max(self._included_bytes, included_bytes)
            self._largest_bytes = min(self._largest_bytes, self.unsaved_bytes())

        return measured()

    def estimate(self, rows: int) -> int:
        """Estimate the memory of the machine, in bytes, from its present number of rows."""
        return self._encoded_bytes(rows) + rows * RECORD_BYTES

    def snapshot_bytes(self, count_rows: Callable[[], int]) -> int:
        """The further memory that saving or loading the machine takes, unless it is small."""
        if self._saved_bytes + self.unsaved_bytes() < SMALL_BYTES:
            return 0
        rows, part = count_rows(), self._copied_part
        if part is None:
            part = CHUNK_COPIES * min(1.0, CHUNK_ROWS / max(1, rows))
        return int(part * self._encoded_bytes(rows))

    def _encoded_bytes(self, rows: int) -> int:
        row_bytes = max(self._largest_bytes, self._saved_bytes // max(1, self._saved_rows))
        return min(self._saved_bytes + self.unsaved_bytes(), rows * row_bytes)

    def unsaved_bytes(self) -> int:
        """The operations since the last snapshot, which the estimates may take for growth."""
        return self._applied_bytes - self._included_bytes
