"""A replica frees its state before it takes a snapshot in, and gets it back if that never ends."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.raft.consensus.messages import (
    AppendEntries,
    InstallSnapshot,
    RequestPreVote,
    TimeoutNow,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.settings import Settings

from support.raft_harness import RaftCluster

GROUP = 1
SMALL = Settings(tail_bytes=0, piece_bytes=32, piece_window=1, append_bytes=200)


def fill(cluster, count):
    for _ in range(count):
        cluster.propose("n1", f"note {len(cluster.texts('n1', GROUP))}", group=GROUP)
        cluster.settle()
    cluster.beat("n1")
    cluster.settle()


def isolate(cluster, name):
    cluster.wire = []
    cluster.cut = lambda packet: name in (packet.sender, packet.to)


def begin_transfer(cluster):
    isolate(cluster, None)
    cluster.beat("n1")
    while not (incoming := cluster.nodes["n3"].snapshots.incoming) or incoming[GROUP].offset < 64:
        if not cluster.deliver():
            cluster.beat("n1")


@pytest.fixture(params=["log", "snapshot and log"])
def cluster(request):
    """n3 has 12 of 24 notes. Only n2 still has the entries of the others."""
    cluster = RaftCluster(3, groups=2, settings=SMALL)
    for group in (0, GROUP):
        cluster.set_deadline("n1", cluster.time, group)
    cluster.advance(0.01)
    fill(cluster, 6)
    if request.param != "log":
        cluster.compact("n3", GROUP)
    fill(cluster, 6)
    isolate(cluster, "n3")
    fill(cluster, 12)
    cluster.compact("n1", GROUP)
    return cluster


def test_the_old_state_is_gone_before_the_new_one_grows(cluster):
    assert len(cluster.texts("n3", GROUP)) == 12
    begin_transfer(cluster)
    assert cluster.texts("n3", GROUP) == [] and not cluster.nodes["n3"].snapshots.released
    cluster.advance(1)
    assert cluster.texts("n3", GROUP) == cluster.texts("n1", GROUP)
    assert not cluster.nodes["n3"].snapshots.incoming_bytes()


def test_a_crash_during_the_transfer_loses_nothing(cluster):
    last = cluster.group("n3", GROUP).log.last_index
    begin_transfer(cluster)
    assert cluster.restart("n3").groups[GROUP].log.last_index == last
    cluster.advance(3)
    assert cluster.texts("n3", GROUP) == cluster.texts("n1", GROUP)


def test_the_state_comes_back_from_disk_if_the_next_leader_sends_entries(cluster):
    begin_transfer(cluster)
    isolate(cluster, "n1")
    cluster.advance(3)
    assert cluster.group("n2", GROUP).role is Role.LEADER, "an unloaded replica votes"
    cluster.propose("n2", "later", group=GROUP)
    cluster.advance(1)
    snapshots = cluster.nodes["n3"].snapshots
    assert (snapshots.installed, snapshots.unloader.reloaded) == (0, 1)
    assert cluster.texts("n3", GROUP) == cluster.texts("n2", GROUP)
    assert len(cluster.texts("n3", GROUP)) == 25


def test_entries_end_a_transfer_at_once_and_wait_until_the_state_is_back(cluster):
    begin_transfer(cluster)
    isolate(cluster, "n3")
    group, snapshots = cluster.group("n3", GROUP), cluster.nodes["n3"].snapshots
    last, applied = group.log.last_index, group.replica.applied
    first, second = cluster.disks["n2"].read(GROUP, last + 1, 1_000)[:2]
    work = cluster.work
    cluster.work = lambda name, **more: 0 if name == "n3" else work(name, **more)
    for entry in (first, second):
        before = entry.index - 1, entry.term
        cluster.hand(
            "n1", "n3", AppendEntries(GROUP, group.term, *before, entry.index, 0, (entry,))
        )
    assert not snapshots.incoming
    assert (group.log.last_index, group.replica.applied) == (last + 1, applied)
    cluster.work = work
    cluster.flush("n3")
    assert len(cluster.texts("n3", GROUP)) == 13


def test_an_unloaded_replica_accepts_no_leadership(cluster):
    begin_transfer(cluster)
    group = cluster.group("n3", GROUP)
    cluster.hand("n1", "n3", TimeoutNow(GROUP, group.term))
    assert group.role is Role.FOLLOWER


def test_an_unloaded_replica_does_not_campaign_and_takes_no_snapshot(cluster):
    before = cluster.group("n3", GROUP).snapshot
    begin_transfer(cluster)
    isolate(cluster, "n3")
    cluster.fire("n3", GROUP)
    asked = [one.message.group for one in cluster.on_wire(sender="n3", kind=RequestPreVote)]
    assert GROUP not in asked
    snapshots = cluster.nodes["n3"].snapshots
    snapshots.schedule(cluster.group("n3", GROUP))
    cluster.flush("n3")
    assert cluster.group("n3", GROUP).snapshot == before


@pytest.mark.slow
def test_the_state_comes_back_when_the_transfer_is_given_up(cluster):
    texts = cluster.texts("n3", GROUP).copy()
    begin_transfer(cluster)
    isolate(cluster, "n3")
    cluster.advance(SMALL.transfer_silence_s + 1)
    assert cluster.texts("n3", GROUP) == texts


@pytest.mark.slow
def test_a_node_whose_log_has_gone_stops_and_says_so(cluster):
    begin_transfer(cluster)
    isolate(cluster, "n3")
    cluster.disks["n3"].removed[GROUP] = 1_000
    cluster.advance(SMALL.transfer_silence_s + 1)
    assert cluster.ports["n3"].stopped.code == Code.CORRUPT_LOG


def test_a_state_is_kept_until_the_disk_has_all_its_entries():
    cluster = RaftCluster(3, groups=2, settings=SMALL)
    for group in (0, GROUP):
        cluster.set_deadline("n1", cluster.time, group)
    cluster.advance(0.01)
    cluster.stalled.add("n3")
    fill(cluster, 3)
    isolate(cluster, "n3")
    fill(cluster, 12)
    cluster.compact("n1", GROUP)
    texts = cluster.texts("n3", GROUP).copy()
    led = cluster.group("n1", GROUP)
    offer = InstallSnapshot(GROUP, led.term, 0, led.snapshot, 0, b"")
    cluster.hand("n1", "n3", offer)
    assert texts and cluster.texts("n3", GROUP) == texts
    cluster.stalled.clear()
    cluster.sync("n3")
    cluster.hand("n1", "n3", offer)
    assert cluster.group("n3", GROUP).is_unloaded
