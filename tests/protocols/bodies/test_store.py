"""Body files on a node: writing, removing and giving space back."""

from __future__ import annotations

import pytest

from coterie.protocols.bodies.store import REMOVALS_MAX
from coterie.protocols.plugin import FOREVER
from coterie.protocols.raft.consensus.messages import InstallSnapshot
from coterie.protocols.records import Member
from coterie.protocols.replica.body_files import Ledger, WriteFile

from support.body_cluster import (
    BLOCK,
    BLOCKS,
    BODY_SETTINGS,
    FILE,
    GROUP,
    REVIEWS_S,
    Cluster,
    is_repair,
)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


# --- writing and removing ---


def test_all_replicas_write_the_same_files(cluster: Cluster) -> None:
    numbers = cluster.create(2)
    assert cluster.files("n1") == numbers
    assert cluster.disks["n1"].bodies == cluster.disks["n2"].bodies == cluster.disks["n3"].bodies
    assert not cluster.store("n2").unwritten_bytes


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
    assert cluster.files("n2") == [] and not cluster.store("n2").unwritten_bytes


def test_a_gradual_drain_frees_a_disk_that_is_too_full_for_the_last_file(cluster: Cluster) -> None:
    """The first snapshot refers to the last file, which fits only once a snapshot is recorded."""
    cluster.disks["n2"].body_room = 2 * FILE
    for number in cluster.create(3):
        cluster.remove(number)
        cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == [] and not cluster.store("n2").unwritten_bytes


def test_a_received_snapshot_replaces_one_that_waits_for_space() -> None:
    """The follower misses the drain, so its own state still needs the file that does not fit.
    That write makes its disk full, and its peers then tell it that the file is unused."""
    cluster = Cluster(versioned=True)
    cluster.disks["n2"].body_room = 2 * FILE
    numbers = cluster.create(3)
    cluster.nodes["n2"].compact([GROUP])
    cluster.advance(1)
    cluster.cut = lambda packet: packet.to == "n2"
    cluster.remove(*numbers)
    cluster.compact("n1", GROUP)
    cluster.restart_and_elect("n1")
    cluster.set_full("n2")
    cluster.cut = lambda _: False
    cluster.advance(REVIEWS_S)
    cluster.set_full("n2", False)
    cluster.apply("later")
    cluster.advance(REVIEWS_S)
    assert cluster.texts("n2", GROUP) == ["later"]
    assert cluster.files("n2") == [] and not cluster.store("n2").unwritten_bytes


def test_a_file_that_does_not_fit_lets_a_smaller_one_pass(cluster: Cluster) -> None:
    cluster.disks["n2"].body_room = FILE // 2
    cluster.create()
    cluster.store("n2").write(GROUP, Ledger().create(100, [b"x"]), b"x")
    cluster.advance(4 * BODY_SETTINGS.write_pause_s)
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
    bodies, port = cluster.store("n2"), cluster.ports["n2"]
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


def test_a_drained_file_stays_until_its_entry_and_the_commit_index_are_durable(cluster):
    """After a crash, the replica would otherwise be back at a state that needs the file."""
    [number] = cluster.create()
    cluster.stalled.add("n2")
    cluster.remove(number)
    cluster.advance(REVIEWS_S)
    for _ in ("entry", "commit index"):
        assert cluster.files("n2") == [number]
        cluster.stalled.clear()
        cluster.sync("n2", flush=False)
        cluster.stalled.add("n2")
        cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == []


def test_the_files_of_a_replaced_state_stay_until_the_received_snapshot_is_durable(cluster):
    [number] = cluster.create()
    cluster.cut = lambda packet: packet.to == "n2"
    cluster.remove(number)
    cluster.compact("n1", GROUP)
    cluster.restart_and_elect("n1")

    def stall_at_the_snapshot(packet):
        if type(packet.message) is InstallSnapshot:
            cluster.stalled.add("n2")

    cluster.cut = stall_at_the_snapshot
    cluster.advance(REVIEWS_S)
    assert cluster.nodes["n2"].snapshots.installed and cluster.files("n2") == [number]
    cluster.stalled.clear()
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == []


@pytest.mark.parametrize("room", [0, FILE])
def test_a_pinned_file_stays_readable(cluster: Cluster, room: int) -> None:
    cluster.disks["n2"].body_room = room
    [number] = cluster.create()
    bodies, file, results = cluster.store("n2"), cluster.file(number), []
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
    bodies = cluster.store("n2")
    unpin = bodies.pin(GROUP, [cluster.file(number)])
    bodies.on_dropped(GROUP, write_number=0)
    bodies.on_opened(cluster.group("n2", GROUP))
    assert not bodies.is_complete(GROUP)
    unpin()
    cluster.disks["n2"].body_room = FILE
    cluster.advance(2)
    assert cluster.is_intact("n2", number) and bodies.is_complete(GROUP)


def test_storing_the_commit_index_holds_back_no_heartbeat_response(cluster):
    """A slow disk would look like a dead node whenever a backlog grows."""
    cluster.stalled.add("n2")
    [number] = cluster.create()
    assert cluster.files("n2") == [number]
    cluster.advance(3)
    leader = cluster.group("n1", GROUP)
    assert leader.turn.is_recent(leader.peers["n2"].last_contact_beat)


def test_a_restart_needs_no_file_that_was_removed_after_the_snapshot(cluster):
    kept, drained = cluster.create(2)
    cluster.compact("n2", GROUP)
    cluster.remove(drained)
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == [kept]
    commit = cluster.group("n2", GROUP).commit
    cluster.restart("n2")
    assert cluster.group("n2", GROUP).commit == commit
    cluster.advance(REVIEWS_S)
    assert cluster.store("n2").is_complete(GROUP) and cluster.files("n2") == [kept]


# --- giving space back ---


def test_drained_files_go_without_a_snapshot_and_then_all_work_ends(cluster: Cluster) -> None:
    kept, *drained = cluster.create(4)
    cluster.advance(REVIEWS_S)
    assert cluster.taken("n2") == 0
    cluster.remove(*drained)
    cluster.advance(2 * REVIEWS_S)
    for name, raft in cluster.nodes.items():
        assert cluster.files(name) == [kept] and cluster.taken(name) == 0
        assert raft.reclaimer.deadline == cluster.bodies[name].deadline() == FOREVER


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
