"""How much a group's log has grown since its last snapshot."""

from __future__ import annotations

from ....records import WriteNumber


class Growth:
    def __init__(self, number: int) -> None:
        self.bytes = 0
        self.saved_number = number
        """The operation number at which the last snapshot was taken."""
        self.recorded_write: WriteNumber = 0
        """The write that records that snapshot in the WAL."""
        self.rewritten_bytes = 0
        """What has been copied to later WAL segments since."""
        self.rewritten_at = 0
        """`Turn.applied_bytes` at the last such copy."""

    def on_applied(self, size: int) -> None:
        self.bytes += size

    def on_rewritten(self, size: int, applied_bytes: int) -> None:
        self.rewritten_bytes += size
        self.rewritten_at = applied_bytes

    def on_snapshot_taken(self, number: int) -> None:
        self.bytes = 0
        self.saved_number = number

    def on_snapshot_recorded(self, write_number: WriteNumber) -> None:
        self.recorded_write = write_number
        self.rewritten_bytes = 0
