"""Safeguards of the log and the snapshots on disk, taken out one at a time."""

from __future__ import annotations

import contextlib
from typing import Any

from coterie.nodes.storage import log as node_log
from coterie.nodes.storage import snapshots as node_snapshots
from coterie.nodes.storage import wal
from coterie.nodes.storage import wal_reader as wal_reading

from support.safeguard_registry import Patch, safeguard


@safeguard(
    "power_cut,slow_disk",
    test="nodes/storage/test_verify.py::test_a_write_that_was_torn_is_no_damage",
    common=True,
)
def a_torn_write_is_cut(patch: Patch) -> None:
    """What a crash left of the last write is taken for damage."""
    patch.setattr(wal_reading._Reader, "_is_torn", lambda self: False)


@safeguard(
    "bit_flip,lost_write",
    test="nodes/storage/test_wal.py::test_a_damaged_batch_that_is_not_the_last_is_never_cut",
)
def damage_is_not_taken_for_a_torn_write(patch: Patch) -> None:
    """Everything from the first damage on is cut."""
    patch.setattr(wal_reading._Reader, "_is_torn", lambda self: True)


@safeguard(
    "bit_flip",
    test="nodes/storage/test_wal.py::test_the_first_byte_of_every_written_word_is_checked",
    common=True,
)
def records_are_checked(patch: Patch) -> None:
    """The checksums of batches are not looked at."""

    def body(stream: bytes, at: int, length: int, crc: int) -> Any:
        payload, count, _ = original(stream, at, length, crc)
        stored = wal.REST.unpack_from(stream, at + wal.WORD.size)[1]
        return payload, count, stored

    original = wal_reading._body
    patch.setattr(wal_reading, "_body", body)


@safeguard(
    "truncate,lose_file",
    test="nodes/storage/test_log_damage.py::test_the_loss_of_the_newest_segment_is_noticed",
    common=True,
)
def a_segment_that_was_begun_is_missed(patch: Patch) -> None:
    """A segment is not sealed when the next one begins."""
    patch.setattr(node_log.Log, "_seal", lambda self, segment: None)


@safeguard(
    "write_error,crash,kill",
    test="nodes/storage/test_log_damage.py::test_what_a_failed_sync_left_is_not_believed_after_a_restart",
)
def what_a_failed_sync_left_is_not_believed(patch: Patch) -> None:
    """A log that is opened is synced, and read from the page cache."""
    original = node_log.Log.open

    def opened(self: Any) -> Any:
        disk, refresh = self._disk, self._disk.refresh
        disk.refresh = disk.sync
        try:
            return original(self)
        finally:
            disk.refresh = refresh

    patch.setattr(node_log.Log, "open", opened)


@safeguard(
    "write_error,crash",
    test="nodes/storage/test_log_damage.py::test_a_failed_sync_is_not_retried",
    common=True,
)
def a_write_that_failed_ends_the_node(patch: Patch) -> None:
    """A failed sync is tried again, and its success believed."""

    def append(self: Any, batch: Any, sync: bool, *rest: Any) -> None:
        disk, original = self._disk, self._disk.sync

        def again(name: str) -> None:
            with contextlib.suppress(OSError):
                original(name)
                return
            original(name)

        disk.sync = again
        try:
            appended(self, batch, sync, *rest)
        finally:
            disk.sync = original

    appended = node_log.Log._append
    patch.setattr(node_log.Log, "_append", append)


@safeguard(
    "bit_flip,replace_disk,isolate",
    test="nodes/storage/test_snapshots.py::test_a_corrupt_snapshot_is_not_served",
)
def a_snapshot_is_verified_before_it_is_given(patch: Patch) -> None:
    """A damaged snapshot is sent to others."""

    def read(self: Any, group: Any, snapshot: Any, offset: int, size: int) -> bytes:
        return bytes(self._read(node_snapshots.file_name(group, snapshot), offset, size))

    patch.setattr(node_snapshots.SnapshotStore, "read", read)
