"""Backups are verified, and restore to an independent cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from io import BytesIO
from itertools import groupby
from operator import itemgetter
from pathlib import Path

import pytest

from coterie.nodes.cli.new_cluster import NewCluster
from coterie.nodes.config.addresses import parse_peers
from coterie.nodes.config.configuration import NodeConfiguration, Peer
from coterie.nodes.engine.assembly import assemble, versions_of
from coterie.nodes.engine.engine import Engine
from coterie.nodes.identity import UnreadableIdentity
from coterie.nodes.plugins import installed
from coterie.nodes.storage import backup
from coterie.nodes.storage.data_directory import open_storage
from coterie.nodes.storage.jump import PARTITION_NUMBER_MAX, RISE
from coterie.nodes.storage.restore import PluginsDiffer, restore_backup
from coterie.nodes.storage.verify import verify_backup
from coterie.protocols.lock.messages import Acquire, Granted
from coterie.protocols.placement.messages import CreatePartitions
from coterie.protocols.placement.ring import place
from coterie.protocols.plugin import CONTROL
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Configuration, Member
from coterie.protocols.replica.snapshot import DamagedSnapshot

from support.control_group import ControlGroup

OLD = (Member("a", 1, True), Member("b", 2, True))
PEERS = parse_peers(",".join(f"node{n}=127.0.0.1:{7000 + n}" for n in range(1, 5)))
PIECES = {0: [b"zero", b""], 1: [], 2: [b"x" * 100, b"y"]}


def write(path: Path, state: Callable[[int], Iterator[bytes]], groups: int = 3) -> Path:
    with open(path, "w+b") as file:
        backup.write(file, range(groups), state)
    return path


def small(path: Path) -> Path:
    return write(path, lambda group: iter(PIECES[group]))


# The file


def test_a_backup_reads_back_without_its_empty_pieces(tmp_path: Path) -> None:
    path = small(tmp_path / "backup")
    assert backup.is_backup(path)
    assert len(backup.check(path)) == 32
    read = {
        group: [piece for _, piece in pieces]
        for group, pieces in groupby(backup.read(BytesIO(path.read_bytes())), itemgetter(0))
    }
    assert read == {0: [b"zero"], 2: PIECES[2]}


def test_every_changed_byte_and_every_cut_is_noticed(tmp_path: Path) -> None:
    path = small(tmp_path / "backup")
    content = path.read_bytes()
    for place_ in range(len(content)):
        for damaged in (
            content[:place_],
            content[:place_] + bytes([content[place_] ^ 1]) + content[place_ + 1 :],
        ):
            path.write_bytes(damaged)
            with pytest.raises(backup.DamagedBackup):
                backup.check(path)
    path.write_bytes(content + b"x")
    with pytest.raises(backup.DamagedBackup):
        backup.check(path)


def test_an_interrupted_group_is_copied_from_its_beginning(tmp_path: Path) -> None:
    requested: list[int] = []

    def state(group: int) -> Iterator[bytes]:
        requested.append(group)
        if requested == [0, 1]:
            yield b"of the first attempt"
            raise ConnectionError
        yield from PIECES[group]

    path = write(tmp_path / "backup", state)
    assert requested == [0, 1, 1, 2]
    assert path.read_bytes() == small(tmp_path / "other").read_bytes()


def test_a_copy_interrupted_before_its_first_byte_is_retried(tmp_path: Path) -> None:
    requested: list[int] = []

    def state(group: int) -> Iterator[bytes]:
        requested.append(group)
        if requested == [0]:
            yield b""
            raise ConnectionError
        yield from PIECES[group]

    write(tmp_path / "backup", state)
    assert requested == [0, 0, 1, 2]


def test_a_group_that_cannot_begin_ends_the_backup(tmp_path: Path) -> None:
    requested: list[int] = []

    def state(group: int) -> Iterator[bytes]:
        requested.append(group)
        raise ConnectionError
        yield b""

    with pytest.raises(ConnectionError):
        write(tmp_path / "backup", state)
    assert requested == [0]


# The new cluster


def saved(path: Path, partitions: int = 2, groups: int = 3) -> list[ControlGroup]:
    """A backup of a cluster with a lock held, and what it was made of."""
    control = ControlGroup()
    control.one("placement", CreatePartitions(2, OLD, place(("a", "b"), partitions, 2)))
    session = control.open(1234, name="holder")
    assert isinstance(control.request(session, Acquire("held")), Granted)
    made = [control, *(ControlGroup(group=group) for group in range(1, groups))]
    for partition in made[1:]:
        partition.tick()
    payload = encode(Configuration(77, OLD, versions_of(installed())))
    write(path, lambda group: made[group].replica.snapshot(1, 1, payload), groups)
    return made


def started(directory: Path, name: str, peers: tuple[Peer, ...] = PEERS) -> Engine:
    """What a node makes of its directory."""
    named = ",".join(f"{p.name}={p.client_endpoint.removeprefix('tcp://')}" for p in peers)
    data = str(directory / name)
    configuration = NodeConfiguration.from_options({}, name=name, peers=named, data=data)
    storage = open_storage(configuration)
    try:
        return assemble(
            storage.identity, installed(), Settings(), configuration.members, storage.recovered,
            1, storage.snapshots.restore,
        )  # fmt: skip
    finally:
        storage.log.close()
        storage.disk.close()


def test_a_half_restored_directory_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a loss of power leaves it: it would be an empty cluster."""

    def interrupted(*of: object) -> None:
        raise KeyboardInterrupt

    saved(tmp_path / "backup")
    with monkeypatch.context() as patch:
        patch.setattr("coterie.nodes.storage.restore.shutil.rmtree", lambda directory: None)
        patch.setattr("coterie.nodes.storage.restore._restore_groups", interrupted)
        with pytest.raises(KeyboardInterrupt):
            restore_backup(tmp_path / "backup", tmp_path / "data", PEERS)
    for peer in PEERS:
        with pytest.raises(UnreadableIdentity, match="restore it again"):
            started(tmp_path / "data", peer.name)


def test_all_nodes_begin_with_the_state_as_another_cluster(tmp_path: Path) -> None:
    old = saved(tmp_path / "backup")
    restore_backup(tmp_path / "backup", tmp_path / "data", PEERS)
    engines = [started(tmp_path / "data", peer.name) for peer in PEERS]
    clusters = {engine.identity.cluster for engine in engines}
    assert len(clusters) == 1 and not clusters & {0, 77}
    held = [engine.replicas.keys() for engine in engines]
    assert all(CONTROL in groups for groups in held)
    assert [sum(group in groups for groups in held) for group in (1, 2)] == [3, 3]
    for engine in engines:
        configuration = engine.log.configuration()
        assert configuration is not None and configuration.cluster in clusters
        assert [member.node for member in configuration.members] == [p.name for p in PEERS]
        member = next(m for m in configuration.members if m.node == engine.identity.node)
        assert member.incarnation == engine.identity.incarnation
        for group, replica in engine.replicas.items():
            replica.check()
            before = old[group].replica
            assert before.number + RISE <= replica.number < 2**53
            assert group == CONTROL or replica.number < PARTITION_NUMBER_MAX
            assert replica.digest_at > replica.number
            assert (replica.applied, replica.time_us) == (before.applied, before.time_us)


def numbers_after_restore(tmp_path, now_us, monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: now_us * 1000)
    restore_backup(tmp_path / "backup", tmp_path / str(now_us), PEERS)
    engines = [started(tmp_path / str(now_us), peer.name) for peer in PEERS]
    return {group: one.number for engine in engines for group, one in engine.replicas.items()}


def test_a_second_restore_continues_above_what_the_first_has_issued(tmp_path, monkeypatch):
    saved(tmp_path / "backup")
    first_us, hour_us = 1_800_000_000 * 10**6, 3600 * 10**6
    first = numbers_after_restore(tmp_path, first_us, monkeypatch)
    second = numbers_after_restore(tmp_path, first_us + hour_us, monkeypatch)
    assert (first.pop(CONTROL), second.pop(CONTROL)) == (first_us, first_us + hour_us)
    assert first and all(first[group] != second[group] for group in first)
    assert max(*first.values(), *second.values()) < PARTITION_NUMBER_MAX / 25


def test_a_restore_jumps_ahead_even_if_the_clock_is_behind(tmp_path, monkeypatch):
    old = saved(tmp_path / "backup")
    numbers = numbers_after_restore(tmp_path, 0, monkeypatch)
    assert all(numbers[group] >= old[group].replica.number + RISE for group in numbers)


def test_a_restored_cluster_has_at_most_five_voters(tmp_path: Path) -> None:
    saved(tmp_path / "backup")
    peers = parse_peers(",".join(f"node{n}=127.0.0.1:{7000 + n}" for n in range(1, 8)))
    restore_backup(tmp_path / "backup", tmp_path / "data", peers)
    configuration = started(tmp_path / "data", "node7", peers).log.configuration()
    assert configuration is not None
    assert [member.voter for member in configuration.members] == [True] * 5 + [False] * 2


def test_sessions_stay_and_their_clients_do_not_reach_them(tmp_path: Path) -> None:
    control = saved(tmp_path / "backup")[0]
    restore_backup(tmp_path / "backup", tmp_path / "data", PEERS)
    machines = started(tmp_path / "data", "node3").replicas[CONTROL].machines
    before = list(control.sessions.sessions.values())
    after = list(vars(machines["session"])["sessions"].values())
    assert [s.deadline_us for s in after] == [s.deadline_us for s in before]
    assert 1234 not in vars(machines["session"])["by_client"]
    assert list(machines["lock"].index.holders) == ["held"]


def test_a_backup_that_lacks_a_partition_is_refused(tmp_path: Path) -> None:
    """Nodes would found the missing one anew, empty."""
    saved(tmp_path / "backup", partitions=2, groups=2)
    assert len(verify_backup(tmp_path / "backup").groups) == 2
    with pytest.raises(DamagedSnapshot, match="partitions are missing"):
        restore_backup(tmp_path / "backup", tmp_path / "data", PEERS)
    assert not any((tmp_path / "data").iterdir())


def test_a_plugin_that_the_saved_cluster_did_not_have_begins_empty(tmp_path: Path) -> None:
    control = ControlGroup()
    session = control.open(1)
    control.request(session, Acquire("held"))
    plugins = [(name, version) for name, version in versions_of(installed()) if name != "queue"]
    payload = encode(Configuration(77, OLD, tuple(plugins)))
    write(tmp_path / "backup", lambda _: control.replica.snapshot(1, 1, payload), 1)
    restore_backup(tmp_path / "backup", tmp_path / "data", PEERS)
    engine = started(tmp_path / "data", "node1")
    configuration = engine.log.configuration()
    assert configuration is not None and configuration.plugins == versions_of(installed())


def test_other_plugins_are_refused(tmp_path: Path) -> None:
    control = ControlGroup()
    control.tick()
    payload = encode(Configuration(77, OLD, (*versions_of(installed()), ("zebra", 1))))
    write(tmp_path / "backup", lambda _: control.replica.snapshot(1, 1, payload), 1)
    with pytest.raises(PluginsDiffer, match="zebra"):
        restore_backup(tmp_path / "backup", tmp_path / "data", PEERS)


def test_the_start_instructions_keep_the_nodes_settings_and_keys(tmp_path, capsys):
    NewCluster(tmp_path, None, None, "a=host:7001").print_start_command("a backup", False)
    printed = capsys.readouterr().out
    assert "its --config and --keys" in printed and "--peers a=host:7001" in printed
    assert "coterie node" not in printed and "insecure" not in printed
