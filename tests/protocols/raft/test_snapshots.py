"""Taking, sending and installing snapshots, with lost pieces and crashes."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Message
from coterie.protocols.raft.consensus import catch_up, election
from coterie.protocols.raft.consensus.messages import (
    AppendAccepted,
    AppendEntries,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    SnapshotReceived,
    VoteResponse,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.messages import Digested
from coterie.protocols.raft.settings import Settings
from coterie.protocols.raft.snapshotting.snapshots import IncomingSnapshot
from coterie.protocols.records import (
    CONFIGURATION,
    NOOP,
    DropRecord,
    Entry,
    EntryRecord,
    Member,
    Snapshot,
    SnapshotRecord,
)
from coterie.protocols.replica.snapshot import Header

from support.raft_harness import Packet, RaftCluster

SMALL = Settings(tail_bytes=0, piece_bytes=32, piece_window=2, append_bytes=200)


@pytest.fixture
def cluster() -> RaftCluster:
    """n1 leads; 12 notes are everywhere; n3 is cut off after them, and 12 more follow."""
    cluster = RaftCluster(3, settings=SMALL)
    cluster.elect("n1")
    fill(cluster, 12)
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)
    fill(cluster, 12)
    return cluster


def fill(cluster: RaftCluster, count: int, name: str = "n1") -> None:
    for _ in range(count):
        cluster.propose(name, f"note {len(cluster.texts(name))}")
        cluster.settle()
    cluster.beat(name)
    cluster.settle()


def heal(cluster: RaftCluster) -> None:
    cluster.cut = lambda packet: False
    cluster.wire = []


def beats(cluster: RaftCluster, count: int, name: str = "n1") -> None:
    for _ in range(count):
        cluster.beat(name)
        cluster.settle()


def same(cluster: RaftCluster) -> None:
    streams = [b"".join(cluster.group(n).replica.snapshot(0, 0, b"")) for n in cluster.nodes]
    assert len(set(streams)) == 1


def to_n3(cluster: RaftCluster, kind: type[Message] = InstallSnapshot) -> list[Any]:
    return [packet.message for packet in cluster.on_wire(to="n3", kind=kind)]


def test_memory_keeps_only_the_tail_and_the_disk_the_rest(cluster: RaftCluster) -> None:
    group = cluster.group("n1")
    assert not group.log.entries and group.log.base == group.log.last_index > 20
    heal(cluster)
    beats(cluster, 3)
    same(cluster)
    assert not any(isinstance(r, SnapshotRecord) for b in cluster.disks["n3"].records for r in b)


def test_nothing_is_forgotten_before_it_is_applied_and_on_disk(cluster: RaftCluster) -> None:
    """Trimming must not overtake the disk or the commit index."""
    cluster.autosync = False
    group = cluster.group("n1")
    last = group.log.last_index
    cluster.propose("n1", "on the way")
    assert group.log.base == last and len(group.log.entries) == 1
    cluster.deliver(to="n2")
    cluster.sync("n2")
    cluster.deliver(sender="n2")
    assert group.commit == last, "our own disk is still writing"
    cluster.sync("n1")
    assert group.log.base == group.commit == last + 1


def test_a_node_that_lags_gets_the_snapshot_and_what_follows(cluster: RaftCluster) -> None:
    snapshot = cluster.compact("n1")
    fill(cluster, 3)
    heal(cluster)
    beats(cluster, 8)
    same(cluster)
    n3 = cluster.group("n3")
    assert n3.snapshot == snapshot and n3.commit == cluster.group("n1").commit
    assert cluster.nodes["n3"].snapshots.installed == 1
    restarted = cluster.restart("n3").groups[0]
    assert restarted.replica.applied == snapshot.index, "restored, the rest is applied when told"
    beats(cluster, 2)
    same(cluster)


def test_a_lost_piece_is_sent_again_after_a_heartbeat(cluster: RaftCluster) -> None:
    cluster.compact("n1")
    heal(cluster)
    lost = 0
    for number in range(400):
        if number % 9 == 0:
            cluster.beat("n1")
        if number % 5 == 4:
            lost += cluster.drop(kind=InstallSnapshot)
        cluster.deliver()
    same(cluster)
    assert lost > 2
    assert cluster.nodes["n3"].snapshots.installed == 1


def test_pieces_come_twice_and_in_any_order(cluster: RaftCluster) -> None:
    cluster.compact("n1")
    heal(cluster)
    for _ in range(60):
        cluster.beat("n1")
        for _ in range(6):
            cluster.wire = [*cluster.wire[::-1], *cluster.on_wire(kind=InstallSnapshot)]
            cluster.deliver()
    same(cluster)


def test_another_leader_goes_on_where_the_first_stopped(cluster: RaftCluster) -> None:
    """Both have the same snapshot: its digest names it."""
    assert cluster.compact("n1") == cluster.compact("n2")
    heal(cluster)
    cluster.beat("n1")
    while not (incoming := cluster.nodes["n3"].snapshots.incoming) or incoming[0].offset < 100:
        cluster.deliver()
    cluster.wire = []
    cluster.cut = lambda packet: "n1" in (packet.sender, packet.to)
    got = incoming[0].offset
    cluster.time += 1
    cluster.fire("n2")
    for _ in range(4):
        cluster.deliver()
    cluster.beat("n2")
    while not (pieces := [m for m in to_n3(cluster) if m.data]):
        assert cluster.deliver()
    assert pieces[0].offset == got and pieces[0].term > 2
    beats(cluster, 5, "n2")
    assert cluster.texts("n3") == cluster.texts("n2")
    assert cluster.nodes["n3"].snapshots.resumed == 1


def test_a_snapshot_of_the_last_leader_confirms_no_read_of_the_next(cluster: RaftCluster) -> None:
    """Rounds are counted by each leader anew: an echo of the last one's is none of its own."""
    beats(cluster, 30)
    assert cluster.compact("n1")
    fill(cluster, 2)
    heal(cluster)
    assert cluster.compact("n2")
    work, cluster.work = (
        cluster.work,
        lambda name, **more: 0 if name == "n3" else work(name, **more),
    )
    beats(cluster, 6)
    assert cluster.nodes["n3"].snapshots.incoming[0].written, "its disk is slow"
    cluster.wire = []
    cluster.cut = lambda packet: "n1" in (packet.sender, packet.to)
    cluster.time += 1
    cluster.fire("n2")
    cluster.settle()
    beats(cluster, 3, "n2")
    cluster.work = work
    cluster.work("n3")
    cluster.settle()
    led = cluster.group("n2")
    assert led.peers["n3"].round <= led.reads.round
    beats(cluster, 4, "n2")
    assert cluster.texts("n3") == cluster.texts("n2")


def test_two_snapshots_are_never_mixed(cluster: RaftCluster) -> None:
    """The new leader has another one: what came of the first is forgotten."""
    first = cluster.compact("n1")
    fill(cluster, 2)
    second = cluster.compact("n2")
    assert first != second
    heal(cluster)
    cluster.beat("n1")
    while not (incoming := cluster.nodes["n3"].snapshots.incoming) or incoming[0].offset < 100:
        cluster.deliver()
    late = [packet.message for packet in cluster.on_wire(to="n3", kind=InstallSnapshot)]
    cluster.wire = []
    given_up = cluster.nodes["n3"].snapshots.incoming[0].made
    cluster.cut = lambda packet: "n1" in (packet.sender, packet.to)
    cluster.time += 1
    cluster.fire("n2")
    for _ in range(4):
        cluster.deliver()
    cluster.beat("n2")
    while cluster.nodes["n3"].snapshots.incoming[0].snapshot != second:
        assert cluster.deliver()
    for message in late:
        cluster.hand("n1", "n3", message)
    assert cluster.nodes["n3"].snapshots.incoming[0].snapshot == second
    beats(cluster, 6, "n2")
    assert cluster.texts("n3") == cluster.texts("n2") and cluster.group("n3").snapshot == second
    assert not given_up.machines, "what came of it is given back: no collector frees it"


def test_an_old_snapshot_does_not_touch_a_newer_log(cluster: RaftCluster) -> None:
    snapshot = cluster.compact("n1")
    data = cluster.disks["n1"].snapshots[0, snapshot]
    heal(cluster)
    beats(cluster, 8)
    fill(cluster, 5)
    group = cluster.group("n3")
    before = (group.log.last_index, group.commit, cluster.texts("n3"), group.snapshot)
    cluster.wire = []
    for offset in range(0, len(data), 50):
        piece = data[offset : offset + 50]
        cluster.hand("n1", "n3", InstallSnapshot(0, group.term, 1, snapshot, offset, piece))
    responses = [packet.message for packet in cluster.on_wire(sender="n3")]
    assert {type(response) for response in responses} == {AppendAccepted}
    assert responses[0].index == snapshot.index
    assert (group.log.last_index, group.commit, cluster.texts("n3"), group.snapshot) == before


def test_a_log_that_conflicts_with_the_snapshot_is_discarded() -> None:
    """A tail of another term is no continuation, its configurations neither."""
    cluster = RaftCluster(3, settings=SMALL)
    cluster.elect("n1")
    fill(cluster, 6)
    snapshot = cluster.compact("n1")
    data = cluster.disks["n1"].snapshots[0, snapshot]
    cluster.write_log("n3", [1] + [2] * (snapshot.index + 3), term=2)
    group = cluster.group("n3")
    assert group.log.last_index > snapshot.index
    term = cluster.group("n1").term
    group.log.entries[snapshot.index - 1] = Entry(snapshot.index, 1, 0, NOOP)
    cluster.hand("n1", "n3", InstallSnapshot(0, term, 1, snapshot, 0, data))
    assert (group.log.base, group.log.last_index, group.commit) == (snapshot.index,) * 3
    assert cluster.texts("n3") == cluster.texts("n1")
    records = [type(record) for batch in cluster.disks["n3"].records for record in batch]
    assert records.index(DropRecord) < records.index(SnapshotRecord)
    same_group = cluster.restart("n3").groups[0]
    assert same_group.log.last_index == snapshot.index == same_group.replica.applied


def test_a_suffix_that_follows_the_snapshot_stays() -> None:
    cluster = RaftCluster(3, settings=SMALL)
    cluster.elect("n1")
    fill(cluster, 6)
    snapshot = cluster.compact("n1")
    data = cluster.disks["n1"].snapshots[0, snapshot]
    term = cluster.group("n1").term
    entries = [record.entry for batch in cluster.disks["n1"].records for record in batch
               if isinstance(record, EntryRecord)]  # fmt: skip
    cluster.wipe("n3", 103)
    group = cluster.group("n3")
    cluster.disks["n3"].cluster = cluster.disks["n1"].cluster
    cluster.nodes["n3"]._joined(cluster.disks["n1"].cluster)
    more = Entry(snapshot.index + 1, term, entries[-1].time_us, NOOP)
    tail = (*entries[: snapshot.index], more)
    cluster.hand("n1", "n3", AppendEntries(0, term, 0, 0, 0, 1, tail))
    assert group.commit == 0 and group.log.last_index == snapshot.index + 1
    cluster.hand("n1", "n3", InstallSnapshot(0, term, 1, snapshot, 0, data))
    assert (group.log.base, group.log.last_index) == (snapshot.index, snapshot.index + 1)
    assert group.replica.applied == snapshot.index


@pytest.mark.parametrize("crash_at", ["received", "saved", "written"])
def test_an_installation_survives_a_crash_at_any_point(cluster: RaftCluster, crash_at: str) -> None:
    """Until the record is durable the old state counts, and nobody was told otherwise."""
    cluster.compact("n1")
    heal(cluster)
    cluster.autosync = False
    before = cluster.group("n3").log.last_index
    for _ in range(200):
        cluster.beat("n1")
        cluster.deliver()
        for name in ("n1", "n2"):
            cluster.work(name)
            cluster.sync(name)
        cluster.sync("n3")
        if any(task == "save" for task, _ in cluster.ports["n3"].tasks):
            break
    else:
        raise AssertionError("all of it never came")
    if crash_at != "received":
        cluster.work("n3")
        assert any(key[0] == 0 for key in cluster.disks["n3"].snapshots)
        responses = [m.message for m in cluster.on_wire(sender="n3", kind=AppendAccepted)]
        assert not responses, "it is acknowledged only when its record is durable"
    if crash_at == "written":
        cluster.sync("n3")
        assert cluster.on_wire(sender="n3", kind=AppendAccepted)
    cluster.autosync = True
    cluster.wire = []
    n3 = cluster.restart("n3").groups[0]
    if crash_at == "written":
        assert n3.snapshot == cluster.group("n1").snapshot
    else:
        assert n3.snapshot is None and n3.log.last_index == before
    beats(cluster, 12)
    same(cluster)


def test_the_record_is_written_only_when_the_file_is_there(cluster: RaftCluster) -> None:
    cluster.autosync = False
    cluster.nodes["n1"].snapshots.schedule(cluster.group("n1"))
    cluster.flush("n1")
    assert [task for task, _ in cluster.ports["n1"].tasks] == ["save"]
    assert cluster.group("n1").snapshot is None
    cluster.work("n1")
    written = cluster.disks["n1"].records[-1]
    assert [type(record) for record in written] == [SnapshotRecord]


def test_a_snapshot_is_of_its_index_whatever_comes_while_it_is_written(
    cluster: RaftCluster,
) -> None:
    cluster.autosync = False
    cluster.nodes["n1"].snapshots.schedule(cluster.group("n1"))
    cluster.flush("n1")
    index = cluster.group("n1").replica.applied
    cluster.autosync = True
    tasks, cluster.ports["n1"].tasks = cluster.ports["n1"].tasks, []
    fill(cluster, 4)
    cluster.ports["n1"].tasks = tasks
    cluster.work("n1")
    snapshot = cluster.group("n1").snapshot
    assert snapshot is not None and snapshot.index == index
    cluster.restart("n1")
    assert cluster.texts("n1") == [f"note {number}" for number in range(24)]


def test_one_group_is_saved_at_a_time() -> None:
    cluster = RaftCluster(1, groups=3, settings=SMALL)
    cluster.fire("n1")
    cluster.autosync = False
    raft = cluster.nodes["n1"]
    for group in raft.groups.values():
        raft.snapshots.schedule(group)
    cluster.flush("n1")
    saved = []
    while tasks := cluster.ports["n1"].tasks:
        assert len(tasks) == 1
        saved.append(tasks[0][1][0])
        cluster.work("n1")
    assert saved == [g for g in raft.groups if raft.groups[g].replica.applied]


def test_a_group_given_up_while_it_is_saved_does_not_stop_the_others() -> None:
    settings = Settings(tail_bytes=0, digest_operations=4, partitions=1)
    cluster = RaftCluster(1, groups=2, settings=settings)
    cluster.advance(1.0)
    raft, port = cluster.nodes["n1"], cluster.ports["n1"]
    fill(cluster, 1)
    cluster.autosync = False
    raft.snapshots.schedule(cluster.group("n1", 1))
    cluster.propose("n1", "a", "b", "c", "d", group=1)
    cluster.sync("n1")
    assert raft.snapshots.saving == raft.digests.busy == 1
    port.tasks = []  # as the disk does when it is told to drop the group
    raft.hosted.drop(1, cluster.group("n1", 1).commit)
    cluster.flush("n1")
    assert port.tasks == [], "its files stay until the record is durable"
    cluster.sync("n1")
    assert [task for task, _ in port.tasks] == ["drop"]
    assert raft.snapshots.saving is raft.digests.busy is None
    cluster.work("n1")
    raft.snapshots.schedule(cluster.group("n1"))
    cluster.flush("n1")
    assert raft.snapshots.saving == 0


def test_after_a_full_disk_a_snapshot_is_taken_after_a_pause(cluster: RaftCluster) -> None:
    """Else the node would not save again before it is started again."""
    cluster.autosync = False
    raft, port = cluster.nodes["n2"], cluster.ports["n2"]
    raft.snapshots.schedule(cluster.group("n2"))
    cluster.flush("n2")
    assert [task for task, _ in port.tasks] == ["save"]
    port.tasks = []
    raft.on_save_failed(0)
    cluster.flush("n2")
    assert raft.snapshots.saving is None and not port.tasks
    cluster.time += SMALL.save_pause_s
    cluster.flush("n2")
    assert [task for task, _ in port.tasks] == ["save"]
    cluster.autosync = True
    cluster.flush("n2")
    assert cluster.group("n2").snapshot is not None


def test_a_snapshot_is_resent_after_a_full_disk(cluster: RaftCluster) -> None:
    snapshot = cluster.compact("n1")
    heal(cluster)
    failed = 0
    raft, port = cluster.nodes["n3"], cluster.ports["n3"]
    for _ in range(200):
        cluster.beat("n1")
        cluster.work("n1")
        while cluster.deliver(to="n1") + cluster.deliver(to="n2"):
            pass
        cluster.autosync = failed > 0
        cluster.deliver(to="n3")
        cluster.sync("n3")
        cluster.autosync = True
        if not failed and [task for task, _ in port.tasks] == ["save"]:
            port.tasks = []
            raft.on_save_failed(0)
            assert not raft.snapshots.incoming
            failed = 1
    same(cluster)
    assert failed and cluster.group("n3").snapshot == snapshot


def test_a_group_that_grew_is_saved_by_itself() -> None:
    cluster = RaftCluster(3, settings=Settings(snapshot_bytes=600))
    cluster.elect("n1")
    fill(cluster, 30)
    snapshot = cluster.group("n1").snapshot
    assert snapshot is not None and snapshot.index < cluster.group("n1").commit
    assert cluster.group("n2").snapshot is not None


def test_many_operations_are_reason_enough_once_they_outgrew_the_snapshot() -> None:
    cluster = RaftCluster(3, settings=Settings(snapshot_operations=10))
    cluster.elect("n1")
    fill(cluster, 12)
    first = cluster.group("n1").snapshot
    assert first is not None
    fill(cluster, 60)
    assert cluster.group("n1").snapshot != first


def test_a_long_log_has_each_group_saved_or_copied_forward(cluster: RaftCluster) -> None:
    raft, group = cluster.nodes["n1"], cluster.group("n1")
    raft.compact([0, 99])
    cluster.flush("n1")
    snapshot = group.snapshot
    assert snapshot is not None and snapshot.index == group.replica.applied
    cluster.autosync = False
    cluster.propose("n1", "uncommitted")
    raft.compact([0])
    cluster.flush("n1")
    last = cluster.disks["n1"].records[-1]
    assert [r.entry.index for r in last if isinstance(r, EntryRecord)] == [snapshot.index + 1]
    cluster.autosync = True
    cluster.sync("n1")
    cluster.settle()
    cluster.restart("n1")
    assert cluster.group("n1").log.last_index == snapshot.index + 1


def test_the_control_group_keeps_little_of_what_all_peers_have() -> None:
    cluster = RaftCluster(3, settings=Settings(replicated_tail_bytes=500))
    cluster.elect("n1")
    fill(cluster, 100)
    for name in cluster.nodes:
        assert cluster.group(name).log.bytes < 1_000


def test_many_small_entries_are_saved_rather_than_copied() -> None:
    """A copy is one batch, and no other write passes it."""
    cluster = RaftCluster(1, settings=Settings(copy_entries=8))
    cluster.fire("n1")
    raft, group = cluster.nodes["n1"], cluster.group("n1")
    group.record_snapshot(Snapshot(group.replica.applied, group.term, 1 << 20, b"x" * 16))
    fill(cluster, 8)
    before, writes = group.snapshot, len(cluster.disks["n1"].records)
    raft.compact([0])
    cluster.flush("n1")
    assert group.snapshot == before
    assert len(cluster.disks["n1"].records[writes]) == 8
    fill(cluster, 1)
    raft.compact([0])
    cluster.flush("n1")
    assert group.snapshot is not None and group.snapshot.index == group.replica.applied


def test_entries_that_might_not_fit_in_the_reserve_are_saved_rather_than_copied() -> None:
    cluster = RaftCluster(1, settings=Settings(append_bytes=100))
    cluster.fire("n1")
    raft, group = cluster.nodes["n1"], cluster.group("n1")
    group.record_snapshot(Snapshot(group.replica.applied, group.term, 1 << 20, b"x" * 16))
    fill(cluster, 8)
    raft.compact([0])
    cluster.flush("n1")
    assert group.snapshot.index == group.replica.applied


def test_entries_are_rewritten_only_until_that_has_cost_as_much_as_a_snapshot() -> None:
    cluster = RaftCluster(1)
    cluster.fire("n1")
    raft, group = cluster.nodes["n1"], cluster.group("n1")
    first = Snapshot(group.replica.applied, group.term, 10_000, b"x" * 16)
    group.record_snapshot(first)
    fill(cluster, 8)
    rewrites = 0
    while group.snapshot == first:
        rewrites += 1
        assert rewrites < 100
        raft.compact([0])
        cluster.flush("n1")
    assert rewrites > 2
    assert group.growth.rewritten_bytes == 0


def test_a_heartbeat_never_waits_for_a_snapshot(cluster: RaftCluster) -> None:
    """The peer answers nothing any more, and the others are served as before."""
    cluster.compact("n1")
    heal(cluster)
    for _ in range(4):
        cluster.beat("n1")
        cluster.deliver()
    cluster.drop(sender="n3")
    sent = 0
    for _ in range(4):
        cluster.wire = [packet for packet in cluster.wire if packet.to != "n3"]
        cluster.beat("n1")
        assert to_n3(cluster, Heartbeat)
        sent += sum(len(message.data) for message in to_n3(cluster))
        cluster.deliver(to="n2")
        cluster.deliver(sender="n2")
    assert sent <= SMALL.piece_bytes * SMALL.piece_window
    token = cluster.propose("n1", "served")
    cluster.deliver(to="n2")
    cluster.deliver(sender="n2")
    assert token in cluster.ports["n1"].applied_results


@pytest.mark.parametrize(
    ("heartbeat_s", "window_bytes", "in_flight"),
    [(0.02, 1000, 64), (0.05, 1000, 64), (0.1, 1000, 128), (0.1, 96, 96)],
)
def test_the_snapshot_window_grows_with_the_heartbeat_interval(
    cluster: RaftCluster, heartbeat_s: float, window_bytes: int, in_flight: int
) -> None:
    leader = cluster.group("n1")
    leader.settings = msgspec.structs.replace(
        SMALL, heartbeat_s=heartbeat_s, window_bytes=window_bytes
    )
    cluster.compact("n1")
    heal(cluster)
    cluster.beat("n1")
    while not any(message.data for message in to_n3(cluster)):
        assert cluster.wire
        cluster.deliver()
    assert sum(len(message.data) for message in to_n3(cluster)) == in_flight


def test_a_snapshot_that_was_removed_is_replaced_by_the_newest(cluster: RaftCluster) -> None:
    first = cluster.compact("n1")
    heal(cluster)
    cluster.beat("n1")
    while not (incoming := cluster.nodes["n3"].snapshots.incoming) or incoming[0].offset < 60:
        cluster.deliver()
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)
    fill(cluster, 2)
    second = cluster.compact("n1")
    del cluster.disks["n1"].snapshots[0, first]
    heal(cluster)
    beats(cluster, 12)
    same(cluster)
    assert cluster.group("n3").snapshot == second


@pytest.mark.parametrize("has_progress", [False, True])
def test_a_transfer_switches_to_a_newer_snapshot_only_at_offset_0(
    cluster: RaftCluster, has_progress: bool
) -> None:
    """The newer one may be far smaller, and the older one may never fit on the follower's disk."""
    older = cluster.compact("n1")
    heal(cluster)

    def is_held_up(packet: Packet) -> bool:
        message = packet.message
        is_piece = type(message) is InstallSnapshot and bool(message.data)
        return is_piece and (message.offset > 0 or not has_progress)

    cluster.cut = is_held_up
    beats(cluster, 4)
    incoming = cluster.nodes["n3"].snapshots.incoming
    assert incoming[0].snapshot == older and bool(incoming[0].offset) is has_progress
    fill(cluster, 3)
    newer = cluster.compact("n1")
    beats(cluster, 4)
    assert incoming[0].snapshot == (older if has_progress else newer)
    heal(cluster)
    beats(cluster, 8)
    same(cluster)


def test_a_leader_without_a_snapshot_takes_one_first(cluster: RaftCluster) -> None:
    cluster.disks["n1"].removed[0] = cluster.group("n1").log.last_index
    heal(cluster)
    beats(cluster, 12)
    same(cluster)
    assert cluster.group("n1").snapshot == cluster.group("n3").snapshot is not None


def test_a_node_that_waits_for_a_snapshot_that_is_being_taken_wants_no_other(
    cluster: RaftCluster,
) -> None:
    cluster.disks["n1"].removed[0] = cluster.group("n1").log.last_index
    saves = cluster.nodes["n1"].snapshots
    heal(cluster)
    beats(cluster, 2)
    cluster.disks["n1"].snapshots.clear()
    cluster.group("n1").snapshot = None
    cluster.autosync = False
    saves.schedule(cluster.group("n1"))
    cluster.flush("n1")
    assert saves.saving == 0 and not saves.wanted
    catch_up._wait_for_snapshot(cluster.group("n1"), cluster.group("n1").peers["n3"], saves.request)
    assert not saves.wanted


def test_a_snapshot_has_the_configuration_as_it_is_in_the_log() -> None:
    """Another version may encode it otherwise, and then the digests would differ."""
    cluster = RaftCluster(1)
    cluster.fire("n1")
    group = cluster.group("n1")
    fields = msgspec.structs.astuple(group.configuration)
    longer = msgspec.msgpack.encode([*fields, "of a later version"])
    group.lead(CONFIGURATION, longer)
    group.touch()
    cluster.flush("n1")
    snapshot = cluster.compact("n1")
    assert longer in cluster.disks["n1"].snapshots[0, snapshot]
    cluster.restart("n1")
    cluster.fire("n1")
    fill(cluster, 1)
    assert longer in cluster.disks["n1"].snapshots[0, cluster.compact("n1")]


def test_incoming_snapshots_are_limited() -> None:
    cluster = RaftCluster(3, groups=3, settings=SMALL)
    for group in range(3):
        cluster.elect("n1", group)
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)
    for group in range(3):
        for number in range(8):
            cluster.propose("n1", f"{group} {number}", group=group)
            cluster.settle()
        cluster.compact("n1", group)
    heal(cluster)
    most = 0
    for _ in range(30):
        cluster.beat("n1")
        while cluster.deliver():
            most = max(most, len(cluster.nodes["n3"].snapshots.incoming))
    assert most == SMALL.incoming_snapshots
    assert all(cluster.texts("n3", group) == cluster.texts("n1", group) for group in range(3))


def test_a_replaced_replica_is_freed_without_further_input(cluster: RaftCluster) -> None:
    caches = [{"key": b"value"} for _ in range(80)]
    for machine in cluster.group("n3").replica.machines.values():
        machine.release = lambda: caches
    cluster.compact("n1")
    heal(cluster)
    while not cluster.nodes["n3"].snapshots.installed:
        cluster.beat("n1")
        cluster.settle()
    assert not any(caches)


def test_a_transfer_waits_until_replaced_replicas_are_freed(cluster: RaftCluster) -> None:
    snapshots, group = cluster.nodes["n3"].snapshots, cluster.group("n3")
    snapshot = cluster.compact("n1")
    piece = InstallSnapshot(
        0, group.term, 0, snapshot, 0, cluster.disks["n1"].snapshots[0, snapshot][:32]
    )
    snapshots.released.append(iter([None]))
    snapshots.on_install(group, "n1", piece)
    assert snapshots.incoming[0].offset == 0
    cluster.flush("n3")
    snapshots.on_install(group, "n1", piece)
    assert snapshots.incoming[0].offset == 32


def test_a_diverging_snapshot_is_refused_and_the_third_time_the_node_stops(
    cluster: RaftCluster,
) -> None:
    snapshot = cluster.compact("n1")
    data = cluster.disks["n1"].snapshots[0, snapshot]
    wrong = Snapshot(snapshot.index, snapshot.term, snapshot.size, bytes(16))
    term, port = cluster.group("n1").term, cluster.ports["n3"]
    for count in range(3):
        assert port.stopped is None, count
        cluster.hand("n1", "n3", InstallSnapshot(0, term, 1, wrong, 0, data))
        assert cluster.group("n3").commit < snapshot.index
    assert port.stopped is not None and port.stopped.code is Code.STATE_DIVERGED


def test_a_valid_snapshot_resets_the_count_of_damaged_ones(cluster: RaftCluster) -> None:
    """Two accidents in a node's life and a third a year later are no rule."""
    snapshot = cluster.compact("n1")
    data = cluster.disks["n1"].snapshots[0, snapshot]
    wrong = Snapshot(snapshot.index, snapshot.term, snapshot.size, bytes(16))
    term, arrived = cluster.group("n1").term, cluster.nodes["n3"].snapshots
    for _ in range(2):
        cluster.hand("n1", "n3", InstallSnapshot(0, term, 1, wrong, 0, data))
    assert arrived.damaged == {0: 2}
    cluster.hand("n1", "n3", InstallSnapshot(0, term, 1, snapshot, 0, data))
    assert cluster.group("n3").snapshot == snapshot and not arrived.damaged


def test_damaged_pieces_are_refused(cluster: RaftCluster) -> None:
    snapshot = cluster.compact("n1")
    data = bytearray(cluster.disks["n1"].snapshots[0, snapshot])
    data[60] ^= 1
    cluster.hand("n1", "n3", InstallSnapshot(0, 2, 1, snapshot, 0, bytes(data)))
    (response,) = [m.message for m in cluster.on_wire(sender="n3", kind=SnapshotReceived)]
    assert response.offset == 0 and not cluster.nodes["n3"].snapshots.incoming


def test_proposals_of_a_deposed_leader_are_given_up_when_a_snapshot_takes_their_place() -> None:
    cluster = RaftCluster(3, settings=SMALL)
    cluster.elect("n1")
    fill(cluster, 3)
    cluster.autosync = False
    group = cluster.group("n1")
    token = cluster.propose("n1", "committed, not yet applied here")
    cluster.deliver(kind=AppendEntries)
    for name in ("n2", "n3"):
        cluster.sync(name)
    group.commit = group.log.last_index  # as a heartbeat of the next leader tells it
    group.become_follower(group.term + 1, "n2")
    assert group.proposals.appended
    cluster.autosync = True
    snapshot = Snapshot(group.commit + 1, group.term, 1, bytes(16))
    replica = cluster.nodes["n1"].replicas.make(0)
    replica.header = Header(1, 0, snapshot.index, snapshot.term, 0, 9, 99, 0, b"")
    replica.applied = snapshot.index
    group.install_snapshot(snapshot, replica)
    assert (
        cluster.ports["n1"].failures[token].code is Code.LEADER_LOST
        and not group.proposals.appended
    )


def test_old_copies_of_appends_below_the_base_are_acknowledged(cluster: RaftCluster) -> None:
    """What a follower has forgotten is committed: an old copy is answered, nothing is cut."""
    group = cluster.group("n2")
    old = Entry(3, 2, 0, NOOP)
    cluster.wire = []
    cluster.hand("n1", "n2", AppendEntries(0, group.term, 2, 2, 0, 1, (old,)))
    (response,) = [packet.message for packet in cluster.on_wire(sender="n2")]
    assert isinstance(response, AppendAccepted) and response.index == group.log.base
    assert cluster.texts("n2") == cluster.texts("n1")


def test_votes_and_terms_outlive_the_log() -> None:
    cluster = RaftCluster(3, settings=SMALL)
    cluster.elect("n1")
    fill(cluster, 4)
    for name in cluster.names:
        cluster.compact(name)
        group = cluster.restart(name).groups[0]
        assert group.term == 2 and group.vote == "n1"
        assert (group.log.last_index, group.log.last_term) == (
            (group.snapshot.index, group.snapshot.term) if group.snapshot else None
        )
    cluster.advance(1.0)
    assert cluster.leaders()


def test_members_come_with_the_snapshot(cluster: RaftCluster) -> None:
    cluster.compact("n1")
    heal(cluster)
    beats(cluster, 8)
    cluster.restart("n3")
    assert cluster.group("n3").configuration == cluster.group("n1").configuration
    assert cluster.group("n3").voting


def test_votes_under_the_configuration_before_the_snapshot_do_not_count() -> None:
    """Two of five became two of three: n2 is no member any more when the votes are counted."""
    cluster = RaftCluster(5, settings=SMALL)
    cluster.turn_off_promotion()
    cluster.elect("n1")
    cluster.cut = lambda packet: "n4" in (packet.sender, packet.to)
    staying = {name: Member(name, cluster.incarnations[name], True) for name in cluster.names}
    for gone in ("n5", "n2"):
        del staying[gone]
        assert cluster.nodes["n1"].reconfigure(0, tuple(staying.values())) is None
        cluster.flush("n1")
        cluster.settle()
    snapshot = cluster.compact("n1")
    n4, data = cluster.group("n4"), cluster.disks["n1"].snapshots[0, snapshot]
    cluster.autosync = False
    cluster.hand("n1", "n4", InstallSnapshot(0, n4.term, 1, snapshot, 0, data))
    cluster.sync("n4")
    election.campaign(n4, transfer=False)
    n4.touch()
    cluster.flush("n4")
    cluster.hand("n2", "n4", VoteResponse(0, n4.term, True, cluster.incarnations["n2"]))
    assert n4.voters == 5 and n4.votes == {"n2": True}
    cluster.work("n4")
    assert n4.commit == snapshot.index and n4.voters == 3
    cluster.sync("n4")
    assert n4.role is Role.CANDIDATE and n4.votes == {"n4": True}


class TestStates:
    @pytest.fixture
    def cluster(self) -> RaftCluster:
        cluster = RaftCluster(3, settings=Settings(digest_operations=10))
        cluster.elect("n1")
        return cluster

    def test_equal_states_are_compared_and_nobody_stops(self, cluster: RaftCluster) -> None:
        fill(cluster, 40)
        for name in cluster.names:
            assert cluster.nodes[name].digests.compared >= 2
            assert cluster.ports[name].stopped is None

    def test_a_node_that_differs_stops_and_reports_its_last_entries(
        self, cluster: RaftCluster
    ) -> None:
        fill(cluster, 5)
        machine: Any = cluster.group("n3").replica.machines["note"]
        machine.texts[2] = "another"
        fill(cluster, 10)
        stopped = cluster.ports["n3"].stopped
        assert stopped is not None and stopped.code is Code.STATE_DIVERGED
        assert "group 0" in stopped.text and "note Note" in stopped.text
        assert cluster.ports["n1"].stopped is cluster.ports["n2"].stopped is None

    def test_a_leader_that_differs_stops_too(self, cluster: RaftCluster) -> None:
        fill(cluster, 5)
        machine: Any = cluster.group("n1").replica.machines["note"]
        machine.texts.append("one more")
        fill(cluster, 10)
        assert cluster.ports["n1"].stopped is not None and cluster.ports["n2"].stopped is None

    def test_a_digest_of_another_incarnation_does_not_count(self, cluster: RaftCluster) -> None:
        fill(cluster, 12)
        for sender in ("n1", "n2"):
            cluster.hand(sender, "n3", Digested(0, 12, b"x" * 16, 999))
        assert cluster.ports["n3"].stopped is None

    def test_stored_digests_are_bounded(self, cluster: RaftCluster) -> None:
        for index in range(1, 50):
            cluster.hand("n2", "n1", Digested(0, 10_000 + index, b"x" * 16, 102))
        assert len(cluster.nodes["n1"].digests._digests[0]) <= 4


def test_a_deferred_snapshot_still_gets_a_response(cluster: RaftCluster) -> None:
    """A peer that has no room for a snapshot is alive all the same (CheckQuorum)."""
    cluster.compact("n1")
    term, snapshots = cluster.group("n1").term, cluster.nodes["n3"].snapshots
    snapshots.turn.settings = SMALL
    heal(cluster)
    name = Snapshot(99, term, 10, bytes(16))
    for group in (7, 8):
        snapshots.incoming[group] = snapshots.incoming.get(0) or _incoming(cluster, name)
    cluster.hand("n1", "n3", InstallSnapshot(0, term, 5, name, 0, b""))
    (response,) = [packet.message for packet in cluster.on_wire(sender="n3")]
    assert isinstance(response, HeartbeatResponse)


def _incoming(cluster: RaftCluster, name: Snapshot) -> Any:
    message = InstallSnapshot(0, 2, 1, name, 0, b"")
    made = IncomingSnapshot(message, cluster.nodes["n3"].replicas.make(0), (0, 0))
    made.last_contact_at = cluster.time
    return made
