"""An intact data directory is reused; any other is set aside or refused."""

from __future__ import annotations

import errno
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.nodes import identity as identities
from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.monitoring import logs
from coterie.nodes.storage.data_directory import Storage, open_storage
from coterie.nodes.storage.disk import DiskFull, FileDisk
from coterie.nodes.storage.snapshots import CorruptSnapshot, file_name, new_digest
from coterie.protocols.records import Entry, EntryRecord, Retained, Snapshot, SnapshotRecord

CONTENT = b"some state"


def configuration(directory: Path) -> NodeConfiguration:
    return replace(NodeConfiguration.from_options({}, data=str(directory)), segment_bytes=64 * 1024)


def close(storage: Storage) -> None:
    storage.log.close()
    storage.disk.close()


def keep_a_snapshot(storage: Storage) -> Snapshot:
    digest = new_digest()
    digest.update(CONTENT)
    snapshot = Snapshot(9, 2, len(CONTENT), digest.digest())
    name = storage.snapshots.new_name(0)
    storage.snapshots.begin(name)
    storage.snapshots.append(name, CONTENT, sync=True)
    storage.snapshots.finish(name, 0, snapshot, None)
    storage.log.write(storage.log.encode([SnapshotRecord(0, snapshot)]))
    return snapshot


def test_a_snapshot_is_found_again(tmp_path: Path) -> None:
    storage = open_storage(configuration(tmp_path))
    snapshot = keep_a_snapshot(storage)
    close(storage)
    storage = open_storage(configuration(tmp_path))
    assert storage.recovered[0].snapshot == snapshot
    assert storage.recovered[0].commit == 9
    assert b"".join(storage.snapshots.open(0, snapshot)) == CONTENT
    close(storage)


def test_reading_the_log_and_a_snapshot_reports_progress(tmp_path: Path, monkeypatch) -> None:
    storage = open_storage(configuration(tmp_path))
    snapshot = keep_a_snapshot(storage)
    for index in range(10, 40):
        storage.log.write(storage.log.encode([EntryRecord(0, Entry(index, 2, 0, 0, bytes(9_000)))]))
    close(storage)
    totals, steps = [], []
    storage = open_storage(
        configuration(tmp_path), lambda _, total: totals.append(total) or steps.append
    )
    assert len(steps) > 30 and min(steps) >= 0 and totals[0] / 2 < sum(steps) <= totals[0]
    monkeypatch.setattr("coterie.nodes.storage.snapshots.restore", lambda _, blocks: list(blocks))
    storage.snapshots.restore(SimpleNamespace(group=0), snapshot, steps.append)
    assert steps[-1] == len(CONTENT)
    close(storage)


def test_without_the_snapshot_the_log_names_nothing_starts(tmp_path: Path) -> None:
    storage = open_storage(configuration(tmp_path))
    snapshot = keep_a_snapshot(storage)
    close(storage)
    (tmp_path / "snapshots" / file_name(0, snapshot)).unlink()
    for _ in range(2):
        with pytest.raises(CorruptSnapshot, match="learner"):
            open_storage(configuration(tmp_path))


def test_snapshots_are_set_aside_with_a_log_that_is_gone(tmp_path: Path) -> None:
    storage = open_storage(configuration(tmp_path))
    snapshot = keep_a_snapshot(storage)
    before = storage.identity
    identities.save(tmp_path, type(before)(5, before.node, before.incarnation))
    close(storage)
    for segment in (tmp_path / "log").glob("*.wal"):
        segment.unlink()
    storage = open_storage(configuration(tmp_path))
    assert storage.identity.incarnation != before.incarnation
    assert storage.recovered == {}
    assert list((tmp_path / "snapshots").iterdir()) == []
    assert (tmp_path / "snapshots.aside" / file_name(0, snapshot)).read_bytes() == CONTENT
    close(storage)


def after_a_kill(directory: Path) -> NodeConfiguration:
    """A node that ran relaxed was killed, and had acknowledged something."""
    relaxed = replace(configuration(directory), durability="relaxed")
    storage = open_storage(relaxed)
    before = storage.identity
    identities.save(directory, type(before)(5, before.node, before.incarnation))
    storage.log.write(storage.log.encode([EntryRecord(1, Entry(1, 1, 0, 0))]))
    storage.disk.close()
    return relaxed


def test_after_a_kill_in_mode_relaxed_and_orderly_stops_a_new_boot_costs_nothing(
    tmp_path: Path,
) -> None:
    after_a_kill(tmp_path)
    close(open_storage(configuration(tmp_path)))
    (tmp_path / "boot").write_text("the boot before")
    storage = open_storage(configuration(tmp_path))
    assert 1 in storage.recovered and not storage.log.fresh
    close(storage)


def test_a_kill_while_starting_after_a_power_cut_hides_no_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    relaxed = after_a_kill(tmp_path)
    (tmp_path / "boot").write_text("the boot before")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(identities, "set_aside", interrupted)
        open_storage(relaxed)
    storage = open_storage(relaxed)
    assert 1 not in storage.recovered
    close(storage)


def test_a_kill_while_starting_costs_nothing_after_an_orderly_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    relaxed = after_a_kill(tmp_path)
    close(open_storage(relaxed))
    (tmp_path / "boot").write_text("the boot before")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(identities, "note_boot", interrupted)
        open_storage(relaxed)
    storage = open_storage(relaxed)
    assert 1 in storage.recovered
    close(storage)


def interrupted(*arguments: object, **fields: object) -> None:
    raise KeyboardInterrupt


def test_a_kill_while_starting_without_the_log_hides_no_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = open_storage(configuration(tmp_path))
    identities.save(tmp_path, type(before.identity)(5, "node1", before.identity.incarnation))
    close(before)
    for segment in (tmp_path / "log").glob("*.wal"):
        segment.unlink()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(logs, "log", interrupted)
        open_storage(configuration(tmp_path))
    storage = open_storage(configuration(tmp_path))
    assert storage.identity.incarnation != before.identity.incarnation
    close(storage)


def test_an_empty_log_does_not_replace_the_one_that_was_set_aside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    relaxed = after_a_kill(tmp_path)
    kept = (tmp_path / "log" / "0001.wal").read_bytes()
    (tmp_path / "boot").write_text("the boot before")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(identities, "renewed", interrupted)
        open_storage(relaxed)
    close(open_storage(relaxed))
    assert (tmp_path / "log.aside" / "0001.wal").read_bytes() == kept


def test_a_permission_error_is_not_a_disk_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In mode relaxed a failed disk costs all that was not synced."""
    directory = tmp_path / "node1"
    close(open_storage(configuration(directory)))

    def refused(disk: FileDisk, name: str) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied", name)

    with monkeypatch.context() as patch:
        patch.setattr(FileDisk, "read", refused)
        with pytest.raises(PermissionError):
            open_storage(configuration(directory))
    assert identities.same_boot(directory)
    close(open_storage(configuration(directory)))


def test_disk_errors_are_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(PermissionError, match="File exists"):  # nothing is wrong with the disk
        open_storage(configuration(tmp_path / "file"))

    def full(directory: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(identities, "note_boot", full)
    with pytest.raises(DiskFull, match="Free some space"):
        open_storage(configuration(tmp_path / "node1"))


def test_the_log_keeps_entries_for_a_follower_only_while_the_disk_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = open_storage(configuration(tmp_path))
    log = storage.log
    log.retained = [Retained(1, 0)]
    for index in range(1, 9):
        log.write(log.encode([EntryRecord(1, Entry(index, 1, 0, 1, bytes(40_000)))]))
    log.write(log.encode([SnapshotRecord(1, Snapshot(8, 1, 100_000, bytes(16)))]))
    assert not log.release()
    nearly_full = SimpleNamespace(f_blocks=1, f_frsize=1, f_bavail=250_000, f_bfree=250_000)
    monkeypatch.setattr(os, "statvfs", lambda path: nearly_full)
    assert log.release()
    close(storage)
