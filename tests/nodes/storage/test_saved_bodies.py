"""`snapshot verify`, `snapshot restore`, `wal verify` and `recover` include body files."""

import contextlib
import json
import os
import pty
import re
import subprocess
import tracemalloc

import msgspec
import pytest
from click.testing import CliRunner

from coterie.nodes import identity
from coterie.nodes.cli.recover import recover
from coterie.nodes.cli.verify import snapshot, wal
from coterie.nodes.config.addresses import parse_peers
from coterie.nodes.engine.assembly import versions_of
from coterie.nodes.plugins import installed
from coterie.nodes.storage import backup
from coterie.nodes.storage.disk import FileDisk
from coterie.nodes.storage.dry_run import dry_run
from coterie.nodes.storage.log import Log
from coterie.nodes.storage.restore import restore_backup
from coterie.nodes.storage.verify import verify_backup, verify_snapshot
from coterie.protocols.placement.messages import CreatePartitions
from coterie.protocols.placement.ring import place
from coterie.protocols.queue.messages import Declare, Purge, Put, QueueSettings, Row, Seal, SealPart
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.records import Configuration, EntryRecord, Member, StateRecord
from coterie.protocols.replica.body_files import BackupPiece

from support.control_group import ControlGroup
from support.processes import command_line

OLD = (Member("a", 1, True), Member("b", 2, True))
PEERS = parse_peers(",".join(f"node{n}=127.0.0.1:{7000 + n}" for n in range(1, 5)))
EVERY_WRITE = "hold every write"


class Backlog:
    """A cluster with one partition. Each `seal` makes a file of four blocks with one message."""

    def __init__(self, queues=("first", "second"), size=1000):
        self.control, self.partition = ControlGroup(), ControlGroup(group=1)
        self.control.one("placement", CreatePartitions(2, OLD, place(("a", "b"), 1, 2)))
        self.files = {}
        for queue in queues:
            self.seal(queue, size)

    def seal(self, queue, size=1000):
        rows = tuple(Row((b"<%s %d>" % (queue.encode(), n)).ljust(size)) for n in range(4))
        for operation in (
            Declare(queue, QueueSettings()),
            Put(queue, rows),
            Seal((SealPart(queue, ()),), size, 100 * size),
        ):
            self.partition.one("queue", operation)
        ((file, data),) = self.partition.replica.body_files.take_created()
        assert file.count == 4
        self.files[file.number] = data

    def pieces(self):
        return [
            BackupPiece(number, len(data), part)
            for number, data in self.files.items()
            for part in (data[:1500], data[1500:])
        ]

    def save(self, path, pieces=None):
        payload = encode(Configuration(77, OLD, versions_of(installed())))
        chunks = map(msgspec.msgpack.encode, self.pieces() if pieces is None else pieces)
        streams = [
            self.control.replica.snapshot(1, 1, payload),
            self.partition.replica.snapshot(1, 1, payload, chunks),
        ]
        with open(path, "w+b") as file:
            backup.write(file, range(2), streams.__getitem__)
        self.saved = len(self.partition.log)
        return path

    def append_to(self, node, committed=True):
        """Add the entries since `save` to a node's log."""
        entries = self.partition.log[self.saved :]
        records = [EntryRecord(1, entry) for entry in entries]
        records.append(StateRecord(1, 1, "", entries[-1].index if committed else self.saved))
        who, disk = identity.read(node), FileDisk(node / "log", reserve_bytes=0)
        log = Log(disk, node=who.node, incarnation=who.incarnation)
        log.open()
        log.write(log.encode(records))
        log.close()
        disk.close()


@pytest.fixture
def backlog():
    return Backlog()


@pytest.fixture
def nodes(backlog, tmp_path):
    """The three restored directories of a cluster in `old`."""
    restore_backup(backlog.save(tmp_path / "backup"), tmp_path / "old", PEERS[:3])
    return sorted((tmp_path / "old").iterdir())


def test_a_backups_entries_create_and_delete_body_files(backlog, tmp_path):
    with open(backlog.save(tmp_path / "states"), "rb") as file:
        states = list(backup.read(file))
    backlog.seal("third")
    backlog.partition.one("queue", Purge("first"))
    with open(tmp_path / "backup", "w+b") as file, open(tmp_path / "spool", "w+b") as spool:
        logs = backup.Logs(spool)
        logs.add(1, backlog.partition.log[backlog.saved :])
        backup.write(
            file,
            range(2),
            lambda group: (piece for of, piece in states if of == group),
            finish=lambda: logs,
        )
    restore_backup(tmp_path / "backup", tmp_path / "new", PEERS[:1])
    restored = [path.read_bytes() for path in files(tmp_path / "new/node1")]
    assert restored == list(backlog.files.values())[1:]


def files(node):
    return sorted(node.glob("bodies/*"), key=lambda path: int(path.name.split("-")[1]))


def contents(node):
    return [path.read_bytes() for path in files(node)]


def damage(path, message):
    path.write_bytes(path.read_bytes().replace(b" %d>" % message, b" X>"))


def run(command, *arguments, code=0):
    result = CliRunner().invoke(command, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def recovered(tmp_path):
    """The report, and the body files of the new node, which must be all that its state needs."""
    output = run(recover, tmp_path / "old", "--data", tmp_path / "new", "--nodes", 1)
    node = tmp_path / "new/node1"
    assert dry_run(node).body_files == len(files(node))
    return output, contents(node)


# Backups


def test_verify_reports_the_body_files_of_a_backup(backlog, tmp_path):
    path = backlog.save(tmp_path / "backup")
    assert "includes message bodies: 2 files" in run(snapshot, "verify", path)
    found = json.loads(run(snapshot, "verify", path, "--json"))
    assert (found["body_files"], found["body_bytes"]) == (2, sum(map(len, backlog.files.values())))


@pytest.mark.parametrize("omitted", [1, 3])
def test_verify_refuses_an_unfinished_body_file(backlog, tmp_path, omitted):
    pieces = backlog.pieces()
    del pieces[omitted]
    with pytest.raises(backup.DamagedBackup, match="stated size"):
        verify_backup(backlog.save(tmp_path / "backup", pieces))


def test_restore_gives_each_holder_the_files_that_the_state_needs(backlog, tmp_path):
    backlog.partition.one("queue", Purge("first"))
    restore_backup(backlog.save(tmp_path / "backup"), tmp_path / "data", PEERS)
    nodes = list((tmp_path / "data").iterdir())
    holders = [node for node in nodes if any(node.glob("snapshots/1-*"))]
    assert len(holders) == 3
    for node in nodes:
        assert contents(node) == (list(backlog.files.values())[1:] if node in holders else [])


@pytest.mark.parametrize("fault", ["missing", "changed"])
def test_restore_checks_the_files_against_the_state(backlog, tmp_path, fault):
    number, data = backlog.files.popitem()
    if fault == "changed":
        backlog.files[number] = data[:-1] + b"!"
    with pytest.raises(backup.DamagedBackup, match=f"body file {number} of group 1"):
        restore_backup(backlog.save(tmp_path / "backup"), tmp_path / "data", PEERS)
    assert not any((tmp_path / "data").iterdir())


@pytest.mark.slow
def test_the_tools_do_not_hold_a_backlog_in_memory(tmp_path):
    path = Backlog([f"queue {n}" for n in range(96)], 64 << 10).save(tmp_path / "backup")
    tracemalloc.start()
    try:
        restore_backup(path, tmp_path / "old", PEERS[:1])
        run(recover, tmp_path / "old", "--data", tmp_path / "new", "--nodes", 1)
        assert dry_run(tmp_path / "new/node1").body_bytes > 24 << 20
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 16 << 20


@pytest.mark.slow
def test_only_a_terminal_gets_a_progress_bar(backlog, tmp_path):
    line = command_line("snapshot", "verify", backlog.save(tmp_path / "backup"), "--json")
    options = {"stdout": subprocess.PIPE, "cwd": tmp_path, "timeout": 120, "check": True}
    plain = subprocess.run(line, stderr=subprocess.PIPE, **options)
    assert plain.stderr == b""
    screen, terminal = pty.openpty()
    environment = {**os.environ, "TERM": "xterm"}
    with subprocess.Popen(
        line, stdout=subprocess.PIPE, stderr=terminal, cwd=tmp_path, env=environment
    ) as process:
        os.close(terminal)
        shown = b""
        with contextlib.suppress(OSError):  # Linux reports the end as EIO
            while data := os.read(screen, 4096):
                shown += data
        os.close(screen)
        assert process.stdout.read() == plain.stdout
    assert b"verifying" in shown


# wal verify


def test_wal_verify_counts_the_body_files(backlog, nodes):
    assert "message bodies are intact: 2 files" in run(wal, "verify", nodes[0])
    found = json.loads(run(wal, "verify", nodes[0], "--json"))
    assert (found["body_files"], found["body_bytes"]) == (2, sum(map(len, backlog.files.values())))


def test_wal_verify_names_damaged_and_missing_files(nodes):
    first, second = files(nodes[0])
    damage(first, 2)
    second.unlink()
    output = run(wal, "verify", nodes[0], code=65)
    assert f"{first} is damaged in 1 of 4 blocks" in output and f"{second} is missing" in output
    assert "at its next start" in output


def test_wal_verify_checks_a_file_that_the_log_creates_only_if_it_is_there(backlog, nodes):
    [restored] = nodes[0].glob("snapshots/1-*")
    backlog.partition.replica.moment.number = verify_snapshot(restored).header.number
    backlog.seal("third")
    backlog.append_to(nodes[0])
    assert "2 files" in run(wal, "verify", nodes[0])
    number, data = backlog.files.popitem()
    path = nodes[0] / f"bodies/1-{number}-{len(data)}.bodies"
    path.write_bytes(data)
    assert "3 files" in run(wal, "verify", nodes[0])
    damage(path, 0)
    assert f"{path} is damaged" in run(wal, "verify", nodes[0], code=65)


@pytest.mark.parametrize(("committed", "code"), [(True, 0), (False, 65)])
def test_wal_verify_needs_no_file_that_a_committed_entry_released(backlog, nodes, committed, code):
    backlog.partition.one("queue", Purge("first"))
    backlog.append_to(nodes[0], committed)
    files(nodes[0])[0].unlink()
    run(wal, "verify", nodes[0], code=code)


# recover


def test_recover_takes_each_block_from_any_survivor(backlog, nodes, tmp_path):
    for node, messages in zip(nodes, ((0, 1, 2), (1, 2, 3), (0, 3)), strict=True):
        for message in messages:
            damage(files(node)[0], message)
    for node in nodes[:2]:
        files(node)[1].unlink()
    (nodes[2] / "bodies").rename(nodes[2] / f"bodies{identity.ASIDE}")
    output, found = recovered(tmp_path)
    assert found == list(backlog.files.values()) and EVERY_WRITE in output


def test_recover_creates_the_files_of_the_log_and_drops_released_ones(backlog, nodes, tmp_path):
    for queue in ("third", "fourth"):
        backlog.seal(queue)
    for queue in ("first", "third"):
        backlog.partition.one("queue", Purge(queue))
    backlog.append_to(nodes[1], committed=False)
    for node in nodes:
        files(node)[0].unlink()
    output, found = recovered(tmp_path)
    assert found == list(backlog.files.values())[1::2] and EVERY_WRITE in output


def test_recover_gives_up_only_the_blocks_that_nobody_has_and_says_so(nodes, tmp_path):
    for node in nodes:
        damage(files(node)[0], 1)
        files(node)[1].unlink()
    output, found = recovered(tmp_path)
    assert "the bodies of 5 messages in group 1" in output and EVERY_WRITE not in output
    assert re.findall(rb"<.*?>", b"".join(found)) == [b"<first 0>", b"<first 2>", b"<first 3>"]
