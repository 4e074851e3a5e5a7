"""Short fuzz runs, and a bit flip at every byte of a WAL and a snapshot."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.bench.verification.fuzz.command import feed
from coterie.bench.verification.fuzz.targets import READ, REFUSED, TARGETS, Served, Target
from coterie.nodes.storage.log import Log
from coterie.nodes.storage.snapshots import CorruptSnapshot, SnapshotStore, file_name, new_digest
from coterie.nodes.storage.wal import (
    RECORDS,
    CorruptLog,
    Header,
    Segment,
    decode_header,
    encode_header,
    encode_records,
)
from coterie.nodes.storage.wal_reader import recover
from coterie.protocols.coordination.messages import SetEvent
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Request
from coterie.protocols.records import COMMANDS, Entry, EntryRecord, Record, Snapshot, StateRecord
from coterie.protocols.replica.restoring import restore
from coterie.protocols.replica.snapshot import DamagedSnapshot

from support.memory_disk import MemoryDisk


@pytest.fixture(scope="module")
def targets() -> dict[str, Target]:
    return {name: make(random.Random(name)) for name, make in TARGETS.items()}


@pytest.mark.parametrize("name", TARGETS)
def test_damaged_inputs_are_read_or_refused(name: str) -> None:
    found = feed(name, 2000, seed=7)
    assert found.total() == 2000 and set(found) <= {READ, REFUSED}


@pytest.mark.parametrize("name", ["frame", "request"])
@settings(max_examples=300, deadline=None)
@given(data=st.binary(max_size=300))
def test_arbitrary_bytes_are_refused_as_a_frame(
    targets: dict[str, Target], name: str, data: bytes
) -> None:
    assert targets[name](data, random.Random(1)) == REFUSED


@pytest.mark.parametrize("name", ["log", "snapshot"])
@settings(max_examples=200, deadline=None)
@given(data=st.binary(max_size=300))
def test_arbitrary_bytes_are_refused_as_a_file(
    targets: dict[str, Target], name: str, data: bytes
) -> None:
    found = targets[name](b"\0\0" + data, random.Random(1))
    assert found == REFUSED or (name == "log" and not data.strip(b"\0"))


@pytest.mark.parametrize("name", ["log", "snapshot"])
def test_an_undamaged_input_is_read(targets: dict[str, Target], name: str) -> None:
    head = b"\0\0" if name == "log" else b"\0"
    assert targets[name](head + targets[name].corpus[0], random.Random(1)) == READ  # type: ignore[union-attr]


def test_the_fuzzer_detects_data_that_was_never_written(targets: dict[str, Target]) -> None:
    """The check can fail: a batch less than was written is no damage, another one is."""
    logs: Any = TARGETS["log"](random.Random(1))
    logs._batches[0] = logs._batches[1]
    with pytest.raises(Served):
        logs(b"\0\0" + logs.corpus[0], random.Random(1))
    snapshots: Any = TARGETS["snapshot"](random.Random(1))
    whole, snapshots.stream = snapshots.stream, b"another"
    with pytest.raises(Served):
        snapshots(b"\0" + whole, random.Random(1))


def test_a_request_from_client_0_is_malformed() -> None:
    """Found by fuzzing: as the leader's own command it passed every check of sessions."""
    requests: Any = TARGETS["request"](random.Random(1))
    requested = Request("coordination", 0, requests._session, 0, 0, 0, [1], [SetEvent("e")])
    requests.engine.on_request(requested)
    (response,) = [results for request, results in requests.turn(0.01) if request is requested]
    assert response[0].code is Code.MALFORMED
    requests.engine.check()


def test_text_that_is_no_utf8_is_damage() -> None:
    """Found by fuzzing: the decoder raises an error of Python's own for it."""
    payload = encode_records([StateRecord(1, 3, "node1", 0)]).replace(b"node1", b"\xff" * 5)
    segment = Segment(*decode_header(1, encode_header(Header("node1", 7, 1, 1024, 0, False))))
    at, framed = segment.append(RECORDS, 1, payload)
    data = encode_header(segment.header).ljust(at, b"\0") + framed
    with pytest.raises(CorruptLog, match="a record is unknown"):
        recover([1], lambda number: data.ljust(1024, b"\0"), lambda batch: None)


# One flipped bit at every byte


def small_log() -> tuple[MemoryDisk, dict[int, Any]]:
    disk = MemoryDisk()
    log = Log(disk, node="node1", incarnation=7, segment_bytes=4096, first_segment_bytes=4096)
    log.open()
    for index in range(1, 6):
        payload = b"\x9d" * 40 * index
        batch: list[Record] = [
            StateRecord(1, 3, "node2", index - 1),
            EntryRecord(1, Entry(index, 3, 1000 * index, COMMANDS, payload)),
        ]
        log.write(log.encode(batch))
    return disk, reopened(disk)


def reopened(disk: MemoryDisk) -> dict[int, Any]:
    return Log(disk, node="node1", incarnation=7, segment_bytes=4096).open()


@pytest.mark.parametrize("bit", [0, 5])
def test_a_flipped_bit_at_every_byte_of_a_log_is_noticed_or_harmless(bit: int) -> None:
    """It is refused (the node then begins anew and is refilled), or all is read as it was."""
    disk, groups = small_log()
    assert len(groups[1].entries) == 5
    content = bytes(disk.files["0001.wal"])
    harmless = 0
    for at in range(len(content)):
        again = MemoryDisk()
        data = bytearray(content)
        data[at] ^= 1 << bit
        again.files["0001.wal"], again.synced["0001.wal"] = data, bytes(data)
        try:
            found = reopened(again)
        except CorruptLog:
            continue
        assert found == groups, f"byte {at}"
        harmless += at < len(content.rstrip(b"\0"))
    assert harmless < 50  # padding between batches


@pytest.mark.parametrize("bit", [0, 5])
def test_a_flipped_bit_at_every_byte_of_a_snapshot_is_noticed(bit: int) -> None:
    """By the store that reads the file, and by who takes the stream without one."""
    target: Any = TARGETS["snapshot"](random.Random(1))
    stream: bytes = target.stream
    digest = new_digest()
    digest.update(stream)
    snapshot = Snapshot(16, 1, len(stream), digest.digest())
    for at in range(len(stream)):
        data = bytearray(stream)
        data[at] ^= 1 << bit
        disk = MemoryDisk()
        disk.files[file_name(0, snapshot)] = data
        with pytest.raises(CorruptSnapshot):
            list(SnapshotStore(disk).open(0, snapshot))
        with pytest.raises(DamagedSnapshot):
            restore(target._fresh(), [bytes(data)])


def test_a_whole_snapshot_passes(tmp_path: Path) -> None:
    target: Any = TARGETS["snapshot"](random.Random(1))
    assert restore(target._fresh(), [target.stream]).index == 16
