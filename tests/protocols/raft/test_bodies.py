"""Body files on a node: writing, repair, refill, membership guards and giving space back."""

from __future__ import annotations

import struct

import pytest

from coterie.protocols.bodies.messages import BlocksFetched, FetchBlocks
from coterie.protocols.bodies.store import REMOVALS_MAX
from coterie.protocols.body_files import BodyFile, FileName, Ledger, WriteFile
from coterie.protocols.errors import Code
from coterie.protocols.plugin import FOREVER
from coterie.protocols.raft.consensus.messages import AppendEntries
from coterie.protocols.records import Member
from coterie.protocols.room import Room

from support.body_cluster import (
    BLOCK,
    BLOCKS,
    FILE,
    GROUP,
    REVIEWS_S,
    SETTINGS,
    Cluster,
    is_repair,
    named,
)
from support.raft_harness import Packet


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


# --- writing and removing ---


def test_all_replicas_write_the_same_files(cluster: Cluster) -> None:
    numbers = cluster.create(2)
    assert cluster.files("n1") == numbers
    assert cluster.disks["n1"].bodies == cluster.disks["n2"].bodies == cluster.disks["n3"].bodies
    assert not cluster.nodes["n2"].bodies.unwritten_bytes


def test_a_file_waits_in_memory_for_space_and_holds_back_the_snapshot(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = 0
    [number] = cluster.create()
    assert None not in cluster.read_file("n2", number)
    cluster.nodes["n2"].compact([GROUP])
    cluster.advance(1)
    cluster.nodes["n2"].compact([GROUP])
    assert cluster.group("n2", GROUP).snapshot is None
    assert not cluster.nodes["n2"].snapshots.wanted, "one is saved already"
    cluster.disks["n2"].body_room = FILE
    cluster.advance(1)
    assert cluster.is_intact("n2", number) and cluster.taken("n2") == 1


def test_a_file_that_a_crash_lost_is_made_again_from_the_log(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = 0
    [number] = cluster.create()
    cluster.nodes["n2"].compact([GROUP])
    cluster.advance(1)
    cluster.disks["n2"].body_room, cluster.cut = FILE, is_repair
    cluster.restart("n2")
    cluster.advance(1)
    assert cluster.is_intact("n2", number)


def test_a_drain_frees_a_disk_that_is_too_full_for_the_last_file(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = 2 * FILE
    cluster.remove(*cluster.create(3))
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == [] and not cluster.nodes["n2"].bodies.unwritten_bytes


def test_a_gradual_drain_frees_a_disk_that_is_too_full_for_the_last_file(cluster: Cluster) -> None:
    """The first snapshot refers to the last file, which fits only once a snapshot is recorded."""
    cluster.disks["n2"].body_room = 2 * FILE
    for number in cluster.create(3):
        cluster.remove(number)
        cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == [] and not cluster.nodes["n2"].bodies.unwritten_bytes


def test_a_received_snapshot_replaces_one_that_waits_for_space(cluster: Cluster) -> None:
    """The follower misses the drain, so its own state still needs the file that does not fit."""
    cluster.disks["n2"].body_room = 2 * FILE
    numbers = cluster.create(3)
    cluster.nodes["n2"].compact([GROUP])
    cluster.advance(1)
    cluster.cut = lambda packet: packet.to == "n2"
    cluster.remove(*numbers)
    cluster.compact("n1", GROUP)
    cluster.restart_and_elect("n1")
    cluster.cut = lambda _: False
    cluster.apply("later")
    cluster.advance(REVIEWS_S)
    assert cluster.texts("n2", GROUP) == ["later"]
    assert cluster.files("n2") == [] and not cluster.nodes["n2"].bodies.unwritten_bytes


def test_a_file_that_does_not_fit_lets_a_smaller_one_pass(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = FILE // 2
    cluster.create()
    cluster.nodes["n2"].bodies.write(GROUP, Ledger().create(100, [b"x"]), b"x")
    cluster.advance(4 * SETTINGS.write_pause_s)
    assert cluster.files("n2") == [100]


def test_a_file_that_is_drained_before_it_is_written_does_not_stay(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = 0
    cluster.remove(*cluster.create())
    cluster.advance(REVIEWS_S)
    cluster.disks["n2"].body_room = FILE
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == []


def test_a_follower_with_too_much_unwritten_takes_no_entries(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = 0
    cluster.create(41)
    cluster.apply("later")
    assert cluster.texts("n2", GROUP) == []
    cluster.disks["n2"].body_room = float("inf")
    cluster.advance(2)
    assert cluster.texts("n2", GROUP) == ["later"] and len(cluster.files("n2")) == 41


def test_steady_writes_do_not_starve_removals(cluster: Cluster) -> None:
    numbers = cluster.create(2 * REMOVALS_MAX)
    bodies, port = cluster.nodes["n2"].bodies, cluster.ports["n2"]
    cluster.autosync = False
    for number in range(100, 104):
        bodies.write(GROUP, Ledger().create(number, [b"x"]), b"x")
    bodies.prune(GROUP, numbers[-1], ())
    writes = []
    while port.tasks:
        writes.append(isinstance(port.tasks[0][1][0], WriteFile))
        assert cluster.work("n2", flush=False) == 1
    assert writes == [True, False, True, False, True, True]


def test_a_file_stays_until_the_snapshot_record_is_durable(cluster: Cluster) -> None:
    [number] = cluster.create()
    cluster.compact("n2", GROUP)
    cluster.remove(number)
    cluster.autosync = False
    cluster.nodes["n2"].snapshots.schedule(cluster.group("n2", GROUP))
    cluster.flush("n2")
    while cluster.work("n2"):
        pass
    assert cluster.taken("n2") == 2 and cluster.files("n2") == [number]
    cluster.sync("n2")
    cluster.autosync = True
    cluster.restart("n2")  # before the removal
    assert cluster.files("n2") == []


@pytest.mark.parametrize("room", [0, FILE])
def test_a_pinned_file_stays_readable(cluster: Cluster, room: int) -> None:
    cluster.disks["n2"].body_room = room
    [number] = cluster.create()
    bodies, file, results = cluster.nodes["n2"].bodies, cluster.file(number), []
    unpin = bodies.pin(GROUP, [file])
    cluster.remove(number)
    for later in (room, FILE):
        cluster.disks["n2"].body_room = later
        cluster.advance(REVIEWS_S)
        bodies.read(GROUP, file, 0, BLOCKS, results.append)
        cluster.flush("n2")
        assert None not in results.pop()
    unpin()
    cluster.flush("n2")
    assert cluster.files("n2") == [] and not bodies.stored_bytes() and not bodies.unwritten_bytes


@pytest.mark.parametrize("crash", [False, True])
def test_a_dropped_replica_loses_its_files_and_gets_them_again(crash: bool) -> None:
    cluster = Cluster(4)
    cluster.disks["n4"].body_room = FILE
    numbers = cluster.create(2)
    members = list(cluster.group("n1", GROUP).members.values())
    assert cluster.nodes["n1"].reconfigure(GROUP, members[:3]) is None
    cluster.apply("removed")
    cluster.autosync = False
    cluster.nodes["n4"].hosted.drop(GROUP, cluster.group("n1", GROUP).configurations[-1][0])
    cluster.flush("n4")
    cluster.work("n4")
    assert cluster.files("n4") == numbers[:1], "the drop is not durable yet"
    cluster.sync("n4")
    cluster.autosync, cluster.disks["n4"].body_room = True, float("inf")
    if crash:
        cluster.restart("n4")
    cluster.advance(1)
    assert cluster.files("n4") == []
    cluster.nodes["n4"].hosted.begin(GROUP)
    learner = Member("n4", cluster.incarnations["n4"], False)
    assert cluster.nodes["n1"].reconfigure(GROUP, [*members[:3], learner]) is None
    cluster.advance(1)
    assert cluster.files("n4") == numbers


def test_a_new_replica_keeps_an_unwritten_file_of_the_dropped_one(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = 0
    [number] = cluster.create()
    bodies = cluster.nodes["n2"].bodies
    unpin = bodies.pin(GROUP, [cluster.file(number)])
    bodies.forget(GROUP)
    bodies.find_missing(cluster.group("n2", GROUP))
    assert not bodies.is_complete(GROUP)
    unpin()
    cluster.disks["n2"].body_room = FILE
    cluster.advance(2)
    assert cluster.is_intact("n2", number) and bodies.is_complete(GROUP)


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
        assert not cluster.nodes["n1"].repair.is_wanted(GROUP, cluster.file(file.number))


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
    assert not cluster.nodes["n1"].bodies.wanted and not cluster.ports["n1"].warnings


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
    assert cluster.nodes["n3"].bodies.unwritten_bytes
    assert cluster.compact("n3", GROUP).index == cluster.group("n3", GROUP).replica.applied


def test_a_learner_is_promoted_only_with_all_files_on_its_disk() -> None:
    cluster = Cluster(4, learners=["n4"])
    numbers = cluster.fall_behind("n4", 2)
    cluster.nodes["n1"].turn.promotable = lambda *_: True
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
    cluster = Cluster(2, cluster_version=3, batched=True)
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


# --- giving space back ---


def test_drained_files_go_without_a_snapshot_and_then_all_work_ends(cluster: Cluster) -> None:
    kept, *drained = cluster.create(4)
    cluster.advance(REVIEWS_S)
    assert cluster.taken("n2") == 0
    cluster.remove(*drained)
    cluster.advance(2 * REVIEWS_S)
    for name, raft in cluster.nodes.items():
        assert cluster.files(name) == [kept] and cluster.taken(name) == 0
        assert raft.reclaimer.deadline == raft.repair.deadline == raft.bodies.deadline == FOREVER


def test_a_large_state_is_not_saved_again_for_one_file(cluster: Cluster) -> None:
    [number] = cluster.create()
    cluster.apply("x" * 8 * FILE)
    cluster.compact("n2", GROUP)
    cluster.remove(number)
    cluster.advance(REVIEWS_S)
    assert cluster.taken("n2") == 1


@pytest.mark.parametrize("restart", [False, True])
def test_the_snapshots_of_a_cleared_state_go(cluster: Cluster, restart: bool) -> None:
    cluster.apply(*["x" * BLOCK] * 20)
    cluster.compact("n2", GROUP)
    if restart:
        cluster.restart("n2")
    cluster.apply("clear")
    cluster.advance(REVIEWS_S)
    [(_, snapshot)] = cluster.disks["n2"].snapshots
    assert snapshot.size < BLOCK


def wait_for_room(cluster):
    """Leave n3 with one file, and without room for three others. Return all their numbers."""
    numbers = cluster.create() + cluster.fall_behind("n3", 3)
    cluster.restart("n3")
    cluster.nodes["n3"].bodies.room = Room(ceiling=2 * FILE)
    cluster.advance(3)
    assert not cluster.nodes["n3"].bodies.may_copy(GROUP)
    return numbers


def test_a_damaged_file_is_repaired_while_a_copy_waits_for_room():
    cluster = Cluster()
    held, *_ = wait_for_room(cluster)
    cluster.damage("n3", held, 1)
    cluster.read_file("n3", held)
    cluster.advance(3)
    assert cluster.is_intact("n3", held)
    assert cluster.files("n3") == [held]


def test_a_file_that_is_put_back_is_noticed_while_a_copy_waits_for_room():
    cluster = Cluster()
    held, put_back, *rest = wait_for_room(cluster)
    cluster.disks["n3"].bodies[named(put_back)] = cluster.disks["n1"].bodies[named(put_back)]
    cluster.advance(3)
    assert sorted(file.number for file in cluster.nodes["n3"].bodies.missing(GROUP)) == rest
    assert cluster.files("n3") == [held, put_back]
