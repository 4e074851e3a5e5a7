"""Room for body files, and what nodes do for a peer whose disk is full."""

from collections import deque
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coterie.protocols.bodies.messages import DiskReport, FilesInUse
from coterie.protocols.commands import Window
from coterie.protocols.errors import Code
from coterie.protocols.plugin import FOREVER, Command
from coterie.protocols.raft.consensus import election
from coterie.protocols.raft.consensus.messages import (
    AppendEntries,
    InstallSnapshot,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
)
from coterie.protocols.raft.disks.full_node import REPORT_TTL_S
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Snapshot
from coterie.protocols.room import EXHAUSTED, Room
from coterie.protocols.versions import CLUSTER

from support.body_cluster import FILE, GROUP, REVIEWS_S, Cluster, is_repair
from support.raft_harness import Note, Noted


@pytest.fixture
def cluster():
    return Cluster(cluster_version=4)


def fill(cluster, *names, full=True, free=0):
    for name in names:
        cluster.ports[name].full = full
        cluster.nodes[name].bodies.room = cluster.nodes[name].bodies.room._replace(free=free)
        cluster.nodes[name].on_disk_full(full)
    cluster.advance(0.1)


def stall(cluster, stalled):
    sync = cluster.sync
    cluster.sync = lambda name, **options: name == stalled or sync(name, **options)


def test_a_full_node_deletes_purged_files_without_their_entry(cluster):
    kept, purged = cluster.create(2)
    cluster.cut = lambda packet: packet.to == "n2" and type(packet.message) is AppendEntries
    cluster.remove(purged)
    fill(cluster, "n2")
    assert cluster.files("n2") == [kept]


@pytest.mark.parametrize(("peers", "kept"), [(2, 3), (1, 5)])
def test_it_deletes_few_compacted_files_and_only_if_a_majority_has_the_rest(
    cluster, monkeypatch, peers, kept
):
    monkeypatch.setattr("coterie.protocols.raft.disks.full_node.REPLACED_BYTES_MAX", 2 * FILE)
    numbers = cluster.create(5)
    cluster.cut = lambda packet: packet.to == "n2" and type(packet.message) is AppendEntries
    cluster.apply(*(f"replace {number}" for number in numbers))
    if peers == 1:
        cluster.crash("n3")
    fill(cluster, "n2")
    cluster.advance(5)
    assert cluster.files("n2") == numbers[:kept]


@pytest.mark.parametrize("hidden", [False, True])
@pytest.mark.parametrize("counts_as_full", [False, True])
def test_a_node_without_files_gets_no_snapshot_that_cannot_fit(cluster, counts_as_full, hidden):
    cluster.crash("n2")
    cluster.apply("x" * 30_000)
    cluster.compact("n1", GROUP)
    cluster.cut = lambda packet: packet.to == "n2" and type(packet.message) is InstallSnapshot
    cluster.restart_and_elect("n1")
    cluster.restart("n2")
    bodies = cluster.nodes["n2"].bodies
    bodies.room = Room(uses_hidden=hidden, hidden_bytes=10_000 if hidden else 0)
    fill(cluster, "n2", full=counts_as_full, free=10_000)
    cluster.cut = lambda _: False
    for _ in range(3):
        cluster.ports["n2"].refused_snapshots = 0
        cluster.advance(1)
        assert cluster.ports["n2"].refused_snapshots  # or the disk would cease to count as full
    assert not cluster.texts("n2", GROUP)
    bodies.room = Room(free=10_000, hidden_bytes=70_000) if hidden else Room(free=80_000)
    cluster.advance(2)
    assert cluster.texts("n2", GROUP)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_the_snapshot_of_an_older_leader_is_not_refused(is_upgraded):
    """It would offer that one for good, even after a smaller one has replaced it."""
    cluster = Cluster(cluster_version=3)
    cluster.crash("n2")
    cluster.apply("x" * 30_000)
    cluster.compact("n1", GROUP)
    cluster.cut = lambda packet: packet.to == "n2" and type(packet.message) is InstallSnapshot
    cluster.restart_and_elect("n1")
    cluster.restart("n2")
    fill(cluster, "n2", free=10_000)
    if is_upgraded:
        cluster.nodes["n2"].full_node.on_versions("n1", ((CLUSTER, 4),))
    cluster.cut = lambda _: False
    cluster.advance(2)
    assert bool(cluster.ports["n2"].refused_snapshots) is is_upgraded
    assert bool(cluster.texts("n2", GROUP)) is not is_upgraded


def test_it_keeps_files_that_a_lagging_peer_does_not_know(cluster):
    cluster.cut = lambda packet: packet.to == "n3" and type(packet.message) is AppendEntries
    numbers = cluster.create(2)
    fill(cluster, "n2")
    assert cluster.files("n2") == numbers


def test_older_nodes_get_no_reports():
    cluster = Cluster(cluster_version=3)
    sent = []
    cluster.cut = lambda packet: sent.append(type(packet.message))
    fill(cluster, "n2")
    assert sent and DiskReport not in sent


def test_writes_are_refused_only_without_a_majority_that_has_room(cluster):
    leader = cluster.nodes["n1"]
    fill(cluster, "n2")
    assert leader.refusal(GROUP) is None
    fill(cluster, "n3")
    assert leader.refusal(GROUP).code is Code.DISK_FULL and "n2, n3" in leader.refusal(GROUP).text
    fill(cluster, "n3", full=False)
    assert leader.refusal(GROUP) is None
    cluster.crash("n3")
    cluster.advance(2)
    assert leader.refusal(GROUP).code is Code.DISK_FULL


def test_the_end_of_a_reserve_counts_only_if_the_majority_needs_it(cluster):
    cluster.nodes["n2"].bodies.room = Room(exhausted=True)
    fill(cluster, "n1", "n2", "n3")
    assert cluster.nodes["n1"].refusal(GROUP).detail == ()
    cluster.nodes["n1"].bodies.room = Room(exhausted=True)
    assert cluster.nodes["n1"].refusal(GROUP).detail == (EXHAUSTED,)


def test_a_report_expires(cluster):
    fill(cluster, "n2")
    cluster.crash("n2")
    cluster.advance(REPORT_TTL_S + 1)
    assert not cluster.nodes["n1"].full_peers.peers
    assert cluster.nodes["n1"].full_peers.deadline == FOREVER


def test_a_node_without_room_for_files_gets_entries_only_when_it_is_needed(cluster):
    cluster.disks["n2"].body_room = 0
    cluster.create(41)
    fill(cluster, "n2")
    cluster.apply("later")
    assert cluster.texts("n2", GROUP) == []
    cluster.crash("n3")
    cluster.advance(2)
    assert cluster.texts("n2", GROUP) == ["later"]


def test_a_spared_node_catches_up_with_a_tiny_snapshot_and_no_further(cluster):
    [number] = cluster.create()
    cluster.nodes["n2"].bodies.stored[GROUP][number + 100] = FILE  # as of another partition
    cluster.remove(number)
    fill(cluster, "n2", free=1 << 20)
    cluster.apply("cleared")
    assert cluster.texts("n2", GROUP) == []
    cluster.compact("n1", GROUP)
    cluster.advance(1)
    cluster.apply("later")
    assert cluster.texts("n2", GROUP) == ["cleared"]


def needed_after_missing(cluster, texts, free, has_larger_backlog=False, **room):
    """n2 is full and misses `texts`, which leave the leader's memory. Then n3 dies."""
    cluster.create()
    if has_larger_backlog:
        sizes = cluster.nodes["n2"].bodies.sizes
        cluster.nodes["n2"].bodies.sizes = lambda n: sizes(n) if n == GROUP else {1: 2 * FILE}
    cluster.nodes["n2"].bodies.room = Room(**room)
    fill(cluster, "n2", free=free)
    cluster.apply(*texts)
    log = cluster.group("n1", GROUP).log
    log.trim(log.last_index)
    cluster.crash("n3")
    cluster.advance(3)


@pytest.mark.parametrize(
    ("has_larger_backlog", "missed", "catches_up"),
    [(False, 30_000, True), (True, 30_000, False), (True, 4_000, True)],
)
def test_a_partition_sends_a_full_node_only_its_share(
    cluster, has_larger_backlog, missed, catches_up
):
    needed_after_missing(cluster, ["x" * missed], 80_000, has_larger_backlog)
    assert bool(cluster.texts("n2", GROUP)) is catches_up


@pytest.mark.parametrize(
    "room", [{"log_spare": 80_000}, {"uses_hidden": True, "hidden_bytes": 80_000}]
)
def test_room_that_is_not_free_space_serves_a_catch_up(cluster, room):
    needed_after_missing(cluster, ["x" * 30_000], free=0, **room)
    assert cluster.texts("n2", GROUP)


@pytest.mark.parametrize("room", [{"log_spare": 80_000}, {"free": 80_000}])
def test_a_catch_up_that_cannot_fit_is_idle_until_there_is_room(cluster, room):
    needed_after_missing(cluster, ["x" * 30_000], free=10_000)
    sent = []
    cluster.cut = lambda packet: sent.append(type(packet.message))
    fetch = cluster.ports["n1"].fetch = Mock(wraps=cluster.ports["n1"].fetch)
    cluster.advance(6)
    assert InstallSnapshot not in sent and not fetch.called
    assert not cluster.texts("n2", GROUP)
    cluster.nodes["n2"].bodies.room = Room(free=10_000)._replace(**room)
    cluster.advance(2)
    assert cluster.texts("n2", GROUP)


@pytest.mark.parametrize(
    ("size_mib", "missed_mib", "fits"),
    [(8, 1, True), (11, 1, False), (11, 30, True), (15, 30, False)],
)
def test_a_snapshot_takes_most_of_the_room_only_in_place_of_more_entries(
    cluster, size_mib, missed_mib, fits
):
    cluster.create()
    fill(cluster, "n2", free=16 << 20)
    group = cluster.group("n1", GROUP)
    group.snapshot = Snapshot(1, 1, size_mib << 20, b"")
    assert cluster.nodes["n1"].full_peers.snapshot_fits(group, "n2", missed_mib << 20) is fits


def test_a_tiny_snapshot_needs_no_share(cluster):
    [number] = cluster.create()
    cluster.nodes["n2"].bodies.sizes = lambda n: {} if n == GROUP else {1: FILE}
    cluster.remove(number)
    fill(cluster, "n2", free=80_000)
    cluster.apply("x" * 30_000)
    cluster.compact("n1", GROUP)
    cluster.advance(2)
    assert cluster.texts("n2", GROUP)


def test_a_smaller_backlog_sends_its_snapshot_when_a_proposal_waits(cluster):
    needed_after_missing(cluster, ["x" * 30_000], 80_000, has_larger_backlog=True)
    cluster.propose("n1", "purge", token=object(), group=GROUP)
    cluster.advance(2)
    assert cluster.texts("n2", GROUP)[-1] == "purge"
    assert cluster.ports["n2"].reserve_saves == 1


def with_a_waiting_purge(cluster):
    """The majority needs n2, which has no room for what it missed. Return (kept, purged)."""
    kept, purged = cluster.create(2)
    needed_after_missing(cluster, ["x" * 30_000], free=10_000)
    cluster.propose("n1", f"remove {purged}", token=object(), group=GROUP)
    return kept, purged


def test_a_purge_that_waits_for_a_full_node_frees_its_files_first(cluster):
    kept, purged = with_a_waiting_purge(cluster)
    cluster.advance(2 * REPORT_TTL_S)
    assert kept in cluster.files("n2") and purged not in cluster.files("n2")
    assert purged in cluster.files("n1")
    fill(cluster, "n2", free=80_000)
    cluster.advance(REVIEWS_S)
    assert cluster.files("n1") == cluster.files("n2")


def test_a_waiting_purge_frees_the_original_of_a_compacted_file(cluster):
    [original] = cluster.create()
    fill(cluster, "n2")
    cluster.cut = lambda packet: type(packet.message) is FilesInUse
    [successor] = cluster.apply(f"replace {original}")
    cluster.crash("n3")
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    cluster.advance(2)
    assert cluster.files("n2") == [original]
    cluster.propose("n1", f"remove {successor}", token=object(), group=GROUP)
    cluster.advance(2)
    assert cluster.files("n2") == []


def test_the_room_of_a_waiting_purge_goes_to_its_partition(cluster):
    with_a_waiting_purge(cluster)
    cluster.nodes["n2"].bodies.sizes = lambda n: {} if n == GROUP else {1: FILE}
    cluster.nodes["n2"].full_node.on_files_in_use(
        cluster.group("n2", GROUP), "n1", FilesInUse(GROUP, 0, (), False, (), purging=True)
    )
    fill(cluster, "n2", full=False, free=10_000)
    cluster.advance(2 * REPORT_TTL_S)
    assert cluster.nodes["n1"].full_peers.peers["n2"].report.groups[0] == GROUP
    fill(cluster, "n2", full=False, free=80_000)
    cluster.advance(2 * REPORT_TTL_S)
    assert cluster.texts("n2", GROUP) and not cluster.nodes["n1"].full_peers.peers


def test_the_files_of_a_lost_purge_are_copied_back(cluster):
    _, purged = with_a_waiting_purge(cluster)
    cluster.advance(1)
    assert purged not in cluster.files("n2")
    cluster.crash("n1")
    cluster.restart("n3")
    fill(cluster, "n2", full=False, free=80_000)
    cluster.advance(3 * REPORT_TTL_S)
    assert purged in cluster.files("n2")


def test_a_node_that_freed_files_for_a_waiting_purge_is_not_taken_for_a_whole_copy(cluster):
    with_a_waiting_purge(cluster)
    cluster.advance(2)
    assert cluster.group("n1", GROUP).peers["n2"].incomplete
    fill(cluster, "n2", full=False, free=80_000)
    cluster.advance(3 * REPORT_TTL_S)
    assert not cluster.group("n1", GROUP).peers["n2"].incomplete


def test_nothing_is_copied_into_the_room_of_a_waiting_purge(cluster):
    with_a_waiting_purge(cluster)
    cluster.advance(1)
    cluster.nodes["n2"].bodies.find_missing(cluster.group("n2", GROUP))  # as after a snapshot
    cluster.advance(2)
    assert not cluster.nodes["n2"].repair.repaired


def test_only_the_present_leader_frees_files_for_a_waiting_purge(cluster):
    """An old and a new leader could otherwise delete each other's copies."""
    [number] = cluster.create()
    late = FilesInUse(GROUP, number, (), True, (), purging=True)
    cluster.nodes["n1"].on_message("n3", late)
    cluster.advance(0.1)
    assert cluster.files("n1") == [number]


def without_a_leader(cluster, exhausted=True):
    """n1 is dead, and n2 is full and stores no vote. Return (kept, purged)."""
    numbers = cluster.create(2)
    cluster.nodes["n2"].bodies.room = Room(exhausted=exhausted)
    fill(cluster, "n2")
    cluster.cut = lambda packet: type(packet.message) is RequestVote
    cluster.crash("n1")
    cluster.advance(3)
    assert not cluster.group("n2", GROUP).leader and not cluster.group("n3", GROUP).leader
    return numbers


@pytest.mark.parametrize(
    ("exhausted", "is_sender_exhausted", "frees"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
def test_a_purge_without_a_leader_frees_files_only_for_a_log_without_room(
    cluster, exhausted, is_sender_exhausted, frees
):
    kept, purged = without_a_leader(cluster, exhausted)
    cluster.nodes["n3"].bodies.room = Room(exhausted=is_sender_exhausted)  # not reported yet
    cluster.propose("n3", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert cluster.files("n2") == ([kept] if frees else [kept, purged])
    assert cluster.files("n3") == [kept, purged]


def test_storing_the_commit_index_holds_back_no_heartbeat_response(cluster):
    """A slow disk would look like a dead node whenever a backlog grows."""
    stall(cluster, "n2")
    [number] = cluster.create()
    assert cluster.files("n2") == [number]
    cluster.advance(3)
    leader = cluster.group("n1", GROUP)
    assert leader.turn.is_recent(leader.peers["n2"].last_contact_beat)


def test_a_restarted_replica_knows_the_files_of_a_purge_without_a_leader(cluster):
    kept, purged = cluster.create(2)
    cluster.nodes["n2"].bodies.room = Room(exhausted=True)
    fill(cluster, "n2")
    cluster.cut = lambda packet: type(packet.message) is RequestVote
    cluster.crash("n1")
    cluster.restart("n3")
    cluster.advance(3)
    assert list(cluster.group("n3", GROUP).replica.body_files.live) == [kept, purged]
    cluster.propose("n3", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert cluster.files("n2") == [kept]


@pytest.mark.parametrize("is_needed", [False, True])
def test_a_purge_frees_files_although_too_much_is_uncommitted(cluster, is_needed):
    kept, purged = cluster.create(2)
    cluster.nodes["n2"].bodies.room = Room(exhausted=True)
    fill(cluster, "n2")
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    if is_needed:
        cluster.crash("n3")
    cluster.advance(3)
    limit = cluster.nodes["n1"].settings.uncommitted_bytes
    cluster.group("n1", GROUP).leading.uncommitted_bytes += limit + 1
    token = cluster.propose("n1", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert cluster.ports["n1"].failures[token].code is Code.BUSY
    assert cluster.files("n2") == ([kept] if is_needed else [kept, purged])


def test_the_files_of_a_purge_that_found_no_leader_are_copied_back(cluster):
    kept, purged = without_a_leader(cluster)
    cluster.propose("n3", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert cluster.files("n2") == [kept]
    cluster.advance(REPORT_TTL_S + 2)
    assert cluster.files("n2") == [kept, purged]


def test_two_voters_whose_requests_cross_both_keep_their_copies(cluster):
    """Both have got room, and neither has reported that yet."""
    kept, purged = without_a_leader(cluster)
    cluster.nodes["n3"].bodies.room = Room(exhausted=True)
    fill(cluster, "n3")
    for name in ("n2", "n3"):
        cluster.nodes[name].bodies.room = Room()
        command = Command("note", 7, 0, 0, 0, [1], [Note(f"remove {purged}")])
        cluster.nodes[name].full_peers.make_room(cluster.group(name, GROUP), command)
    cluster.advance(0.1)
    assert cluster.files("n2") == cluster.files("n3") == [kept, purged]

    cluster.nodes["n2"].bodies.room = Room(exhausted=True)
    cluster.advance(REPORT_TTL_S)
    cluster.propose("n3", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert cluster.files("n2") == [kept]


def test_a_follower_that_was_asked_for_a_purge_still_obeys_its_leader(cluster):
    kept, purged = cluster.create(2)
    cluster.nodes["n3"].bodies.room = Room(exhausted=True)
    fill(cluster, "n2", "n3")
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    for name in ("n2", "n1"):
        cluster.propose(name, f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(1)
    assert cluster.files("n2") == [kept]


@pytest.mark.parametrize("is_logged", [False, True])
def test_an_unwritten_file_is_a_copy_only_if_its_entry_is_durable(cluster, is_logged):
    cluster.disks["n3"].body_room = FILE
    if not is_logged:
        stall(cluster, "n3")
    _, purged = without_a_leader(cluster)
    group = cluster.group("n3", GROUP)
    assert cluster.nodes["n3"].bodies.is_unwritten(GROUP, group.replica.body_files.live[purged])
    cluster.propose("n3", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert (purged not in cluster.files("n2")) is is_logged


def test_a_full_voter_makes_room_for_the_vote_of_an_exhausted_one(cluster):
    kept, purged = without_a_leader(cluster)
    fill(cluster, "n3")
    for name in ("n2", "n3"):
        cluster.propose(name, f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(0.1)
    assert cluster.files("n2") == [kept]
    assert cluster.files("n3") == [kept, purged]


@pytest.mark.parametrize("is_logged", [False, True])
def test_a_stalled_leader_frees_an_unwritten_file_only_if_its_entry_is_durable(cluster, is_logged):
    """Otherwise a power cut would lose the last copy together with the purge."""
    cluster.disks["n1"].body_room = 0
    if not is_logged:
        stall(cluster, "n1")
    [purged] = cluster.create()
    stall(cluster, "n1")
    cluster.apply("applied, and not durable on n1")
    cluster.cut = lambda packet: type(packet.message) in (AppendEntries, TimeoutNow)
    cluster.propose("n1", f"remove {purged}", token=object(), group=GROUP)
    fill(cluster, "n2", "n3")
    cluster.advance(1)
    assert cluster.files("n2") == cluster.files("n3") == ([] if is_logged else [purged])


def begin_to_leave(cluster):
    members = list(cluster.group("n1", GROUP).members.values())
    assert cluster.nodes["n1"].reconfigure(GROUP, members[1:]) is None
    cluster.flush("n1")


def is_catch_up(packet, *names):
    return packet.to in names and type(packet.message) in (AppendEntries, InstallSnapshot)


def propose_purge(cluster, number, is_refused=False):
    if is_refused:
        excess = "x" * (cluster.group("n1", GROUP).settings.uncommitted_bytes + 1)
        cluster.propose("n1", excess, token=object(), group=GROUP)
    cluster.propose("n1", f"remove {number}", token=object(), group=GROUP)


@pytest.mark.parametrize("is_refused", [False, True], ids=["in_log", "refused"])
def test_a_leader_whose_removal_waits_for_a_full_node_steps_down_for_a_purge(cluster, is_refused):
    _, purged = cluster.create(2)
    cluster.nodes["n2"].bodies.room = Room(exhausted=True)
    fill(cluster, "n2")
    cluster.cut = lambda packet: is_catch_up(packet, "n2")
    begin_to_leave(cluster)
    cluster.advance(2)
    assert cluster.leaders(GROUP) == ["n1"]
    propose_purge(cluster, purged, is_refused)
    cluster.advance(3)
    assert cluster.leaders(GROUP) == ["n3"]
    cluster.propose("n3", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(1)
    assert purged not in cluster.files("n2")
    assert purged in cluster.files("n3")


@pytest.mark.parametrize("restarted", [[], ["n1", "n2"], ["n1", "n2", "n3"]])
@pytest.mark.parametrize("seed", range(3))
def test_a_leader_whose_removal_fits_on_no_voter_steps_down_for_a_purge(seed, restarted):
    cluster = Cluster(cluster_version=4, seed=seed)
    cluster.settings = replace(cluster.settings, restart_grace=Settings().restart_grace)
    _, purged = cluster.create(2)
    cluster.cut = lambda packet: is_catch_up(packet, "n2", "n3") and packet.sender == "n1"
    begin_to_leave(cluster)
    for name in restarted:
        cluster.restart(name)
    fill(cluster, "n2", "n3")
    cluster.advance(5)
    cluster.propose(cluster.leaders(GROUP)[0], f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(2)
    assert cluster.leaders(GROUP) in (["n2"], ["n3"])


def test_a_leader_that_stepped_down_returns_if_the_only_voter_with_its_removal_dies():
    cluster = Cluster(4, cluster_version=4)
    _, purged = cluster.create(2)
    fill(cluster, "n2", "n3")
    cluster.cut = lambda packet: is_catch_up(packet, "n2", "n3")
    begin_to_leave(cluster)
    cluster.advance(1)
    cluster.crash("n4")
    propose_purge(cluster, purged)
    for name in ("n2", "n3"):
        cluster.nodes[name].full_node.on_deadline()
        cluster.flush(name)
    cluster.settle()
    assert not cluster.leaders(GROUP)
    cluster.cut = lambda _: False
    fill(cluster, "n2", "n3", full=False, free=1 << 20)
    cluster.advance(10)
    [leader] = cluster.leaders(GROUP)
    assert list(cluster.group(leader, GROUP).members) == ["n2", "n3", "n4"]
    assert purged not in cluster.files(leader)


@pytest.mark.parametrize("cause", ["no_purge", "incomplete"])
def test_a_leaving_leader_stays_if_no_voter_could_free_anything(cluster, cause):
    _, purged = cluster.create(2)
    fill(cluster, "n2")
    cluster.cut = lambda packet: is_catch_up(packet, "n2")
    begin_to_leave(cluster)
    if cause == "incomplete":
        cluster.nodes["n3"].turn.has_bodies = lambda _: False
        cluster.advance(0.1)
        propose_purge(cluster, purged)
    else:
        for size in (cluster.group("n1", GROUP).settings.uncommitted_bytes + 1, 1):
            cluster.propose("n1", "x" * size, token=object(), group=GROUP)
    cluster.advance(2)
    assert cluster.leaders(GROUP) == ["n1"]


def test_a_leader_whose_removal_no_live_voter_has_stays_and_frees_nothing():
    """The others would need its vote, and their logs are shorter."""
    cluster = Cluster(4, cluster_version=4)
    _, purged = cluster.create(2)
    cluster.nodes["n2"].bodies.room = Room(exhausted=True)
    fill(cluster, "n2")
    cluster.cut = lambda packet: is_catch_up(packet, "n2", "n3")
    begin_to_leave(cluster)
    cluster.advance(0.1)
    cluster.crash("n4")
    cluster.advance(2)
    term = cluster.group("n1", GROUP).term
    propose_purge(cluster, purged)
    cluster.advance(2)
    assert cluster.leaders(GROUP) == ["n1"]
    assert cluster.group("n1", GROUP).term == term
    assert purged in cluster.files("n2")


def test_a_voter_repairs_a_file_from_a_leader_whose_removal_waits(cluster):
    fill(cluster, "n2")
    cluster.cut = lambda packet: is_catch_up(packet, "n2")
    [number] = cluster.create()
    begin_to_leave(cluster)
    cluster.advance(0.3)
    cluster.damage("n3", number, 0)
    cluster.read_file("n3", number)
    cluster.advance(3)
    assert cluster.is_intact("n3", number)


@pytest.mark.parametrize(("sequence", "frees"), [(4, False), (5, False), (6, True), (-1, True)])
def test_a_retry_of_a_purge_that_was_applied_frees_nothing(cluster, sequence, frees):
    _, purged = cluster.create(2)
    needed_after_missing(cluster, ["x" * 30_000], free=10_000)
    replica = cluster.group("n1", GROUP).replica
    replica.windows[7] = Window(7, done_below=5, responses={5: Noted(0)})
    command = Command("note", 7, 0, 0, 0, [sequence], [Note(f"remove {purged}")])
    cluster.nodes["n1"].propose("note", GROUP, command, object())
    cluster.flush("n1")
    cluster.advance(2)
    assert (purged not in cluster.files("n2")) is frees


def test_a_share_grows_when_its_partition_comes_first(cluster):
    """As when the purge of another partition has committed. The room does not change."""
    cluster.apply("y" * 90_000)  # so that the snapshot does not fit
    sizes = cluster.nodes["n2"].bodies.sizes
    needed_after_missing(cluster, ["x" * 30_000], 80_000, has_larger_backlog=True)
    assert len(cluster.texts("n2", GROUP)) == 1
    cluster.nodes["n2"].bodies.sizes = sizes
    cluster.advance(2)
    assert len(cluster.texts("n2", GROUP)) == 2


def test_a_share_grows_with_room_that_appeared_before_it_was_used_up(cluster):
    cluster.create()
    fill(cluster, "n2", free=8_000)
    charge = partial(cluster.nodes["n1"].full_peers.charge, cluster.group("n1", GROUP), "n2")
    template = cluster.group("n1", GROUP).log.entries[-1]
    assert charge([replace(template, index=1, payload=bytes(5_000))])
    fill(cluster, "n2", free=80_000)
    assert charge([replace(template, index=2, payload=bytes(50_000))])


def test_a_waiting_purge_leaves_a_file_that_the_leader_cannot_read(cluster):
    _, purged = with_a_waiting_purge(cluster)
    cluster.cut = is_repair
    cluster.damage("n1", purged, 0)
    cluster.read_file("n1", purged)
    cluster.advance(2)
    assert purged in cluster.files("n2")


def test_a_purge_that_needs_no_full_node_frees_nothing_before_it_commits(cluster):
    [purged] = cluster.create()
    fill(cluster, "n2")
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    cluster.propose("n1", f"remove {purged}", token=object(), group=GROUP)
    cluster.advance(2)
    assert cluster.files("n2") == [purged]


def test_missed_entries_are_charged_once_and_never_take_all_the_room(cluster):
    cluster.create()
    fill(cluster, "n2", free=8_000)
    charge = partial(cluster.nodes["n1"].full_peers.charge, cluster.group("n1", GROUP), "n2")
    template = cluster.group("n1", GROUP).log.entries[-1]
    first, second, third = (replace(template, index=n, payload=bytes(2_000)) for n in (1, 2, 3))
    assert charge([first]) and charge([first, second]) and charge([second])
    assert not charge([third])


@pytest.mark.parametrize("full", [False, True])
def test_a_candidate_falls_silent_while_a_full_disk_holds_up_its_vote(cluster, full):
    """Restarted voters would wait for its longer log for as long as it shows it."""
    cluster.crash("n1")
    cluster.ports["n2"].full = full
    stall(cluster, "n2")
    senders = []

    def is_lost(packet):
        if type(packet.message) is RequestPreVote and packet.message.group == GROUP:
            senders.append(packet.sender)
        return True

    cluster.cut = is_lost
    group = cluster.group("n2", GROUP)
    group.touch()
    election.campaign(group, transfer=False)
    cluster.flush("n2")
    cluster.advance(3)
    assert ("n2" in senders) is not full


def test_full_node_campaigns_again_after_a_stall_that_dropped_its_own_vote(cluster):
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    cluster.propose("n1", "only on n1", token=object(), group=GROUP)
    cluster.settle()
    cluster.cut = lambda packet: False
    for name in ("n1", "n2", "n3"):
        cluster.crash(name)
    cluster.restart("n1").turn.held = deque(maxlen=4)
    cluster.restart("n2")
    cluster.ports["n1"].full = True
    sync = cluster.sync
    cluster.sync = lambda name, **options: name == "n1" or sync(name, **options)
    cluster.advance(5)
    assert not cluster.leaders(GROUP)
    cluster.sync = sync  # The log has room again, but the reserve does not fit yet.
    cluster.sync("n1")
    cluster.advance(5)
    assert cluster.leaders(GROUP) == ["n1"]


def test_full_nodes_do_not_pass_leadership_around(cluster):
    fill(cluster, "n1", "n2", "n3")
    cluster.nodes["n1"].transfer()
    cluster.advance(1)
    assert cluster.leaders(GROUP) == ["n1"]
    fill(cluster, "n3", full=False)
    cluster.nodes["n1"].transfer()
    cluster.advance(1)
    assert cluster.leaders(GROUP) == ["n3"]


def test_a_leader_with_unwritten_files_hands_over_to_a_full_peer_without_any(cluster):
    cluster.disks["n1"].body_room = cluster.disks["n2"].body_room = 0
    cluster.create()
    term = cluster.group("n1", GROUP).term
    fill(cluster, "n1", "n2", "n3")
    cluster.advance(3)
    assert cluster.leaders(GROUP) == ["n3"]
    assert cluster.group("n3", GROUP).term == term + 1


def test_a_successor_has_its_bodies(cluster):
    [number] = cluster.create()
    cluster.cut = is_repair
    cluster.damage("n2", number, 0)
    cluster.read_file("n2", number)
    cluster.advance(1)
    assert {election.successor(cluster.group("n1", GROUP)) for _ in range(30)} == {"n3"}


def test_a_compaction_needs_room_on_a_majority_and_is_paced(cluster):
    bodies = cluster.nodes["n1"].bodies
    fill(cluster, "n2", "n3", free=2 * FILE)
    assert not bodies.admit_compaction(GROUP, FILE)
    fill(cluster, "n3", free=8 * FILE)
    assert bodies.admit_compaction(GROUP, FILE)
    assert not bodies.admit_compaction(GROUP, FILE)


def test_a_voter_takes_back_the_room_that_it_has_freed(cluster):
    [first] = cluster.create()
    cluster.nodes["n2"].bodies.room = Room(ceiling=0)
    cluster.cut = lambda packet: packet.to == "n2"
    successors = cluster.apply(f"replace {first}")
    cluster.cut = lambda _: False
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == successors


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
    assert cluster.nodes["n2"].bodies.is_complete(GROUP) and cluster.files("n2") == [kept]


@pytest.mark.parametrize("room", [Room(limit=2 * FILE), Room(ceiling=2 * FILE)])
def test_a_learner_copies_nothing_until_everything_fits(room):
    cluster = Cluster(4, learners=["n4"])
    first, *rest = cluster.fall_behind("n4", 3)
    cluster.restart("n4")
    bodies = cluster.nodes["n4"].bodies
    bodies.room = room
    cluster.advance(3)
    assert cluster.files("n4") == [] and bodies.lacking_room(GROUP) == FILE
    cluster.remove(first)
    cluster.advance(3)
    assert cluster.files("n4") == rest


def test_a_voter_exceeds_its_room_only_for_files_whose_commit_may_rely_on_it(cluster):
    bodies = cluster.nodes["n2"].bodies
    bodies.room = Room(ceiling=FILE)
    cluster.cut = lambda packet: packet.to == "n2" and type(packet.message) is AppendEntries
    missed = cluster.create(2) + cluster.create()
    cluster.cut = lambda _: False
    cluster.advance(1)
    assert cluster.files("n2") == missed[:1]
    cluster.crash("n3")
    needed = cluster.create()
    assert cluster.files("n2") == missed[:1] + needed
    bodies.room = Room()
    cluster.advance(3)
    assert cluster.files("n2") == missed + needed


@pytest.mark.parametrize("damaged", [False, True])
def test_a_full_learner_gives_up_a_partial_copy_if_a_majority_has_it(damaged):
    cluster = Cluster(4, learners=["n4"], cluster_version=4)
    cluster.nodes["n4"].bodies.room = Room(limit=2 * FILE)
    numbers = cluster.create(3)
    assert cluster.files("n4") == numbers[:2]
    cluster.cut = is_repair
    for name in ("n2", "n3") if damaged else ():
        cluster.damage(name, numbers[0], 0)
        cluster.read_file(name, numbers[0])
    fill(cluster, "n4")
    assert cluster.files("n4") == (numbers[:2] if damaged else [])
