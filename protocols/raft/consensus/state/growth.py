"""How much a group's log has grown since its last snapshot."""

from __future__ import annotations

from collections.abc import Callable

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
        self.replay_bytes = self.replay_operations = self.replay_entries = 0
        """What a restart would apply. Unlike `bytes`, which all replicas count alike, these also
        start anew at a snapshot that only this node takes."""
        self.saved_records: int | None = None
        """About how many records the snapshot has, once someone has counted them."""

    def on_applied(self, size: int, operations: int) -> None:
        self.bytes += size
        self.replay_bytes += size
        self.replay_operations += operations
        self.replay_entries += 1

    def on_saving(self) -> None:
        self.replay_bytes = self.replay_operations = self.replay_entries = 0
        self.saved_records = None

    def count_records(self, count: Callable[[], int]) -> int:
        """Counting may visit every name, so it is done once for each snapshot."""
        if self.saved_records is None:
            self.saved_records = count()
        return self.saved_records

    def on_rewritten(self, size: int, applied_bytes: int) -> None:
        self.rewritten_bytes += size
        self.rewritten_at = applied_bytes

    def on_snapshot_taken(self, number: int) -> None:
        self.bytes = 0
        self.saved_number = number

    def on_snapshot_recorded(self, write_number: WriteNumber) -> None:
        self.recorded_write = write_number
        self.rewritten_bytes = 0
