"""Copying body files from peers: repair, refill, and the membership changes that wait for them."""

from __future__ import annotations

import struct

import pytest

from coterie.protocols.bodies.messages import BlocksFetched, FetchBlocks
from coterie.protocols.errors import Code
from coterie.protocols.raft.consensus.messages import AppendEntries, InstallSnapshot
from coterie.protocols.raft.consensus.transfer import successor
from coterie.protocols.replica.body_files import BodyFile, FileName, Ledger

from support.body_cluster import (
    BLOCK,
    FILE,
    GROUP,
    Cluster,
    is_repair,
    named,
)
from support.raft_harness import Packet


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


# --- repair ---


def test_a_file_is_pieced_together_from_damaged_copies(cluster: Cluster) -> None:
    [number] = cluster.create()
    for name, blocks in {"n1": (0, 1, 3), "n2": (0, 2), "n3": (1, 2, 3)}.items():
        cluster.damage(name, number, *blocks)
    assert [block is None for block in cluster.read_file("n1", number)] == [True, True, False, True]
    cluster.advance(3)
    assert all(cluster.is_intact(name, number) for name in cluster.names)


def test_a_block_that_was_damaged_on_the_way_is_refused(cluster: Cluster) -> None:
    [number] = cluster.create()
    cluster.damage("n1", number, 0)
    cluster.read_file("n1", number)
    cluster.advance(0, deliver=False)
    [request] = cluster.on_wire(kind=FetchBlocks)
    cluster.hand(request.to, "n1", BlocksFetched(GROUP, number, 0, (bytes(BLOCK),) * 9, False))
    cluster.advance(1)
    assert cluster.is_intact("n1", number)


def test_a_block_is_lost_only_once_every_member_has_said_it_lacks_it(cluster: Cluster) -> None:
    [number] = cluster.create()
    for name in cluster.names:
        cluster.damage(name, number, 2)
    cluster.crash("n3")
    cluster.read_file("n1", number)
    cluster.advance(10)
    assert cluster.survey(number) == ((2,), ("n3",))
    assert "Start the members that are down" in cluster.ports["n1"].warnings[-1][1]
    cluster.restart("n3")
    cluster.advance(10)
    assert cluster.survey(number) == ((2,), ())


def test_a_member_that_has_yet_to_create_the_file_is_waited_for(cluster: Cluster) -> None:
    cluster.cut = lambda packet: packet.to == "n3" and type(packet.message) is AppendEntries
    [number] = cluster.create()
    for name in ("n1", "n2"):
        cluster.damage(name, number, 2)
    cluster.read_file("n1", number)
    assert cluster.survey(number) == ((2,), ("n3",))
    cluster.cut = lambda _: False
    cluster.advance(3)
    assert cluster.is_intact("n1", number)


def lose_many(cluster: Cluster) -> dict[FileName, bytes]:
    """Delete many files on every node, and return them."""
    numbers = cluster.create(30)
    copies = dict(cluster.disks["n1"].bodies)
    for disk in cluster.disks.values():
        disk.bodies.clear()
    for number in numbers:
        cluster.read_file("n1", number)
    return copies


@pytest.mark.slow
@pytest.mark.parametrize("down", [False, True])
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_one_of_many_missing_files_is_noticed_soon_after_a_slow_copy(
    cluster: Cluster, name: str, down: bool
) -> None:
    if down:
        cluster.crash("n3")
    copies = lose_many(cluster)
    cluster.advance(2)
    for file in list(copies)[::10]:
        for length in range(0, FILE + 1, BLOCK):
            cluster.advance(0.4)
            cluster.disks[name].bodies[file] = copies[file][:length]
        cluster.advance(2.5)
        assert not cluster.bodies["n1"].repair.is_wanted(GROUP, cluster.file(file.number))


def test_a_member_that_returns_is_asked_for_every_missing_file(cluster: Cluster) -> None:
    copies = lose_many(cluster)
    cluster.cut = lambda packet: is_repair(packet) and packet.to == "n3"
    cluster.advance(3)
    cluster.disks["n3"].bodies.update(list(copies.items())[::10])
    cluster.cut = lambda _: False
    cluster.advance(2.5)
    assert len(cluster.files("n1")) == 3


def test_retries_do_not_grow_with_the_number_of_missing_files(cluster: Cluster) -> None:
    lose_many(cluster)
    cluster.advance(2)
    packets: list[Packet] = []
    cluster.cut = lambda packet: bool(packets.append(packet))
    cluster.advance(3)
    assert 0 < sum(is_repair(one) and one.sender == "n1" for one in packets) <= 12


def test_a_file_that_no_member_has_is_not_given_up(cluster: Cluster) -> None:
    [number] = cluster.create()
    copies = [disk.bodies.pop(named(number)) for disk in cluster.disks.values()]
    assert cluster.read_file("n1", number) is None
    cluster.advance(10)
    assert "coterie queue lost" in cluster.ports["n1"].warnings[-1][1]
    cluster.disks["n3"].bodies[named(number)] = copies[0]
    cluster.advance(3)
    assert all(cluster.is_intact(name, number) for name in cluster.names)


def test_files_that_cannot_be_repaired_do_not_starve_the_others(cluster: Cluster) -> None:
    first, *hopeless = cluster.create(4)
    cluster.crash("n3")
    cluster.damage("n1", first, 0)
    for number in hopeless:
        cluster.damage("n1", number, 0)
        cluster.damage("n2", number, 0)
    for number in (first, *hopeless):
        cluster.read_file("n1", number)
    cluster.advance(10)
    assert cluster.is_intact("n1", first)


def test_repair_finishes_when_responses_take_longer_than_the_timeout(cluster: Cluster) -> None:
    [number] = cluster.create()
    cluster.damage("n1", number, 0, 3)
    delayed: list[tuple[float, Packet]] = []

    def delay(packet: Packet) -> bool:
        if is_repair(packet):
            delayed.append((cluster.time + 2.0, packet))
        return is_repair(packet)

    cluster.cut = delay
    cluster.read_file("n1", number)
    for _ in range(200):
        cluster.advance(0.1)
        while delayed and delayed[0][0] <= cluster.time:
            packet = delayed.pop(0)[1]
            cluster.hand(packet.sender, packet.to, packet.message)
    assert cluster.is_intact("n1", number)


def test_members_that_are_down_cost_one_timeout_each() -> None:
    cluster = Cluster(5)
    numbers = cluster.create(10)
    cluster.crash("n2")
    cluster.crash("n3")
    cluster.disks["n1"].bodies.clear()
    for number in numbers:
        cluster.read_file("n1", number)
    cluster.advance(2)
    assert cluster.files("n1") == numbers


@pytest.mark.parametrize(
    ("ends", "first", "stop"),
    [((9,), -1, 1), ((9,), 0, 2), ((9,), 1, 1), ((), 0, 1), ((1 << 30,), 0, 1), ((9, 0, 9), 0, 3)],
)
def test_a_malformed_request_is_ignored(
    cluster: Cluster, ends: tuple[int, ...], first: int, stop: int
) -> None:
    file = BodyFile(1, b"".join(struct.pack("<II", end, 0) for end in ends))
    cluster.hand("n2", "n1", FetchBlocks(GROUP, file, first, stop))
    assert not cluster.on_wire(kind=BlocksFetched)


def test_a_request_with_wrong_checksums_causes_no_repair(cluster: Cluster) -> None:
    [number] = cluster.create()
    cluster.hand("n2", "n1", FetchBlocks(GROUP, Ledger().create(number, [bytes(FILE)]), 0, 1))
    assert not cluster.store("n1").wanted and not cluster.ports["n1"].warnings


# --- refill and membership ---


def test_a_refill_resumes_after_a_crash(cluster: Cluster) -> None:
    numbers = cluster.fall_behind("n3", 3)
    cluster.cut = is_repair
    cluster.restart("n3")
    cluster.advance(1)
    assert cluster.nodes["n3"].snapshots.installed and cluster.files("n3") == []
    cluster.cut = lambda _: False
    cluster.restart("n3")
    cluster.advance(1)
    assert cluster.files("n3") == numbers


def test_copies_that_wait_for_the_disk_do_not_hold_back_snapshots(cluster: Cluster) -> None:
    cluster.fall_behind("n3", 2)
    cluster.disks["n3"].body_room = 0
    cluster.restart("n3")
    cluster.advance(1)
    cluster.apply("later")
    assert cluster.store("n3").unwritten_bytes
    assert cluster.compact("n3", GROUP).index == cluster.group("n3", GROUP).replica.applied


def test_a_learner_is_promoted_only_with_all_files_on_its_disk() -> None:
    cluster = Cluster(4, learners=["n4"], versioned=True)
    numbers = cluster.fall_behind("n4", 2)
    cluster.promotes = True
    cluster.disks["n4"].body_room = FILE
    cluster.restart("n4")
    cluster.advance(3)
    assert cluster.nodes["n4"].snapshots.installed
    assert not cluster.group("n1", GROUP).members["n4"].voter
    cluster.disks["n4"].body_room = 2 * FILE
    cluster.advance(3)
    assert cluster.group("n1", GROUP).members["n4"].voter and cluster.files("n4") == numbers


def test_a_leader_that_lacks_a_file_removes_learners_but_no_voter() -> None:
    cluster = Cluster(4, learners=["n4"])
    [number] = cluster.create()
    raft, members = cluster.nodes["n1"], list(cluster.group("n1", GROUP).members.values())
    cluster.cut = is_repair
    cluster.damage("n1", number, 0)
    cluster.read_file("n1", number)
    assert raft.reconfigure(GROUP, members[:3]) is None
    cluster.advance(1)
    refusal = raft.reconfigure(GROUP, members[:2])
    assert refusal is not None and refusal.code is Code.BUSY
    cluster.cut = lambda _: False
    cluster.advance(3)
    assert raft.reconfigure(GROUP, members[:2]) is None


def test_a_leader_does_not_remove_itself_while_the_other_voter_lacks_a_file() -> None:
    cluster = Cluster(2, versioned=True, batched=True)
    [number] = cluster.create()
    cluster.advance(3)
    assert cluster.group("n1", GROUP).hibernating
    raft, members = cluster.nodes["n1"], list(cluster.group("n1", GROUP).members.values())
    cluster.cut = is_repair
    cluster.damage("n2", number, 0)
    cluster.read_file("n2", number)
    cluster.advance(1)
    refusal = raft.reconfigure(GROUP, members[1:])
    assert refusal is not None and refusal.code is Code.BUSY
    cluster.cut = lambda _: False
    cluster.advance(3)
    assert raft.reconfigure(GROUP, members[1:]) is None


def test_a_successor_has_its_bodies():
    cluster = Cluster(versioned=True)
    [number] = cluster.create()
    cluster.cut = is_repair
    cluster.damage("n2", number, 0)
    cluster.read_file("n2", number)
    cluster.advance(1)
    assert {successor(cluster.group("n1", GROUP)) for _ in range(30)} == {"n3"}


def begin_to_leave(cluster):
    members = list(cluster.group("n1", GROUP).members.values())
    assert cluster.nodes["n1"].reconfigure(GROUP, members[1:]) is None
    cluster.flush("n1")


def is_catch_up(packet, *names):
    return packet.to in names and type(packet.message) in (AppendEntries, InstallSnapshot)


def test_a_voter_repairs_a_file_from_a_leader_whose_removal_waits(cluster):
    cluster.cut = lambda packet: is_catch_up(packet, "n2")
    [number] = cluster.create()
    begin_to_leave(cluster)
    cluster.advance(0.3)
    cluster.damage("n3", number, 0)
    cluster.read_file("n3", number)
    cluster.advance(3)
    assert cluster.is_intact("n3", number)
