"""Standby followers, deferred applying, and writes that need no turn of their own."""

import pytest

from coterie.protocols.raft.consensus.messages import AppendEntries
from coterie.protocols.raft.consensus.standby import BUSY_HEDGES, STANDBY_BEATS
from coterie.protocols.raft.settings import Settings

from support.raft_harness import RaftCluster

SETTINGS = Settings()
HEDGE_S = SETTINGS.hedge_s + 1e-5


def busy(nodes=3):
    """n1 leads, and the followers acknowledged its last entry in the order of their names."""
    cluster = RaftCluster(nodes, batched=True)
    cluster.elect("n1")
    assert len(write(cluster, "first")) == nodes - 1
    return cluster


def write(cluster, text, group=0):
    """Propose, deliver everything, and return who was sent the entry at once."""
    cluster.propose("n1", text, group=group)
    receivers = [packet.to for packet in cluster.on_wire(kind=AppendEntries)]
    cluster.settle()
    return receivers


def lag(cluster, node):
    return cluster.group("n1").log.last_index - cluster.group(node).disk.index


@pytest.mark.parametrize(
    ("nodes", "needed"), [(2, ["n2"]), (3, ["n2"]), (4, ["n2", "n3"]), (5, ["n2", "n3"])]
)
def test_only_a_quorum_gets_each_entry_and_the_rest_follow_with_the_heartbeat(nodes, needed):
    cluster = busy(nodes)
    assert [write(cluster, text) for text in "ab"] == [needed, needed]
    assert cluster.texts("n1") == ["first", "a", "b"]
    cluster.advance(SETTINGS.heartbeat_s)
    assert [cluster.texts(node) for node in cluster.names] == [["first", "a", "b"]] * nodes


@pytest.mark.parametrize(("length", "most"), [(1, SETTINGS.standby_entries - 1), (10_000, 3)])
def test_a_standby_lags_by_a_bounded_amount(length, most):
    cluster, lags = busy(), []
    for number in range(70):
        write(cluster, str(number).ljust(length))
        lags.append(lag(cluster, "n3"))
    assert max(lags) == most


@pytest.mark.parametrize("fault", ["dead follower", "n1", "n2"])
def test_a_dead_follower_or_hung_disk_delays_commits_once(fault):
    cluster = busy()
    if fault == "dead follower":
        cluster.crash("n2")
    else:
        sync = cluster.sync
        cluster.sync = lambda name, **options: name == fault or sync(name, **options)
    for text in "ab":  # a later entry must not postpone the hedge
        write(cluster, text)
        assert cluster.texts("n1") == ["first"]
        cluster.advance(HEDGE_S / 2)
    assert cluster.texts("n1") == ["first", "a", "b"]
    for text in "cdefghijk":
        write(cluster, text)
        assert cluster.texts("n1")[-1] == text
        cluster.advance(0.02)


def test_a_slow_quorum_has_no_standby():
    cluster = busy()
    for text in "ab":
        cluster.propose("n1", text)
        cluster.advance(HEDGE_S, deliver=False)
        cluster.settle()
    assert write(cluster, "c") == ["n2", "n3"]


def three_groups():
    """n1 leads all of them, and has no standby."""
    cluster = RaftCluster(3, groups=3, batched=True)
    for number in range(3):
        cluster.set_deadline("n1", cluster.time, number)
    cluster.advance(0.01)
    return cluster


def test_one_race_decides_for_all_groups_and_for_a_while():
    cluster = three_groups()
    assert [write(cluster, str(n), n) for n in range(3)] == [["n2", "n3"], ["n2"], ["n2"]]
    cluster.advance(SETTINGS.heartbeat_s)
    assert write(cluster, "a", 1) == ["n2"]
    cluster.advance(STANDBY_BEATS * SETTINGS.heartbeat_s)
    assert write(cluster, "b", 1) == ["n2", "n3"]


def test_a_dead_follower_delays_only_one_group():
    cluster = three_groups()
    for number in range(3):
        write(cluster, str(number), number)
    cluster.crash("n2")
    write(cluster, "a", 1)
    cluster.advance(HEDGE_S)
    write(cluster, "b", 2)
    assert (cluster.texts("n1", 1)[-1], cluster.texts("n1", 2)[-1]) == ("a", "b")


def test_a_group_that_needs_the_standby_does_not_hold_it_back():
    cluster = three_groups()
    cluster.propose("n1", "missed", group=1)
    cluster.drop(to="n2")
    cluster.advance(HEDGE_S, deliver=False)
    cluster.settle()
    assert [write(cluster, text, 2) for text in "ab"] == [["n2", "n3"], ["n2"]]
    assert "n3" in write(cluster, "c", 1)


def test_groups_that_commit_together_wait_longer_for_the_hedge():
    cluster = three_groups()
    for number in (1, 2):
        cluster.propose("n1", str(number), group=number)
    cluster.advance(HEDGE_S, deliver=False)
    cluster.settle()
    cluster.crash("n2")
    write(cluster, "a", 1)
    for _ in range(BUSY_HEDGES):
        assert cluster.texts("n1", 1) == ["1"]
        cluster.advance(HEDGE_S)
    assert cluster.texts("n1", 1) == ["1", "a"]


def test_a_read_does_not_wait_for_the_hedge():
    cluster = busy()
    write(cluster, "a")
    cluster.crash("n2")
    cluster.read("n1", "read")
    cluster.settle()
    assert cluster.ports["n1"].read_tokens == ["read"]


def with_learner() -> RaftCluster:
    cluster = RaftCluster(4, learners=["n4"], batched=True)
    cluster.turn_off_promotion()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    return cluster


def test_a_learner_of_group_0_gets_one_append_per_heartbeat():
    cluster = with_learner()
    for text in "abc":
        cluster.propose("n1", text)
        cluster.read("n1", f"read {text}")
        assert cluster.on_wire(to="n4") == []
        cluster.settle()
    cluster.beat("n1")
    assert len(cluster.on_wire(to="n4", kind=AppendEntries)) == 1
    cluster.settle()
    assert cluster.texts("n4") == ["a", "b", "c"]


def test_a_learner_that_may_be_promoted_is_not_held_back():
    cluster = with_learner()
    cluster.promotes = True
    cluster.beat("n1")
    cluster.drop()
    cluster.propose("n1", "a")
    assert len(cluster.on_wire(to="n4", kind=AppendEntries)) == 1


def test_a_transfer_to_a_standby_does_not_wait():
    cluster = busy()
    write(cluster, "a")
    assert cluster.nodes["n1"].transfer_leadership(0, "n3")
    cluster.flush("n1")
    cluster.settle()
    assert cluster.leaders() == ["n3"]


def test_a_standbys_timeout_elects_the_follower_with_the_longer_log():
    cluster = busy()
    write(cluster, "a")
    cluster.crash("n1")
    cluster.set_deadline("n2", cluster.time + 0.3)
    cluster.set_deadline("n3", cluster.time + 0.16)
    cluster.advance(0.17)
    assert cluster.leaders() == ["n2"]
    assert cluster.texts("n2") == ["first", "a"]


def test_a_follower_applies_a_batch_after_acknowledging_it():
    cluster = busy()
    write(cluster, "a")
    cluster.autosync = False
    write(cluster, "b" * SETTINGS.follower_apply_bytes)
    assert cluster.texts("n2") == []
    cluster.sync("n2")
    assert cluster.texts("n2") == ["first", "a"]


def test_a_leader_awaits_its_disk_only_once_that_can_commit():
    cluster = busy()
    cluster.autosync = False
    write(cluster, "a")
    assert cluster.nodes["n2"].awaits_disk()
    assert not cluster.nodes["n1"].awaits_disk()
    cluster.sync("n2")
    cluster.settle()
    assert cluster.nodes["n1"].awaits_disk()


def test_a_single_voter_awaits_its_disk():
    cluster = busy(1)
    cluster.autosync = False
    write(cluster, "a")
    assert cluster.nodes["n1"].awaits_disk()


def test_no_group_relies_on_a_node_that_lost_its_race():
    """Groups with other replicas may have made standbys of all followers of this one."""
    cluster = busy()
    assert write(cluster, "a") == ["n2"]
    cluster.beat("n1")
    cluster.settle()
    group = cluster.group("n1")
    group.peers["n2"].link.begin_standby(group.turn.beat + STANDBY_BEATS, SETTINGS.hedge_s)
    assert write(cluster, "b") == ["n2", "n3"]


def test_a_leader_writes_alone_only_while_one_entry_is_uncommitted():
    cluster = busy()
    cluster.autosync = False
    write(cluster, "a")
    assert cluster.nodes["n1"].writes_alone() and cluster.nodes["n2"].writes_alone()
    write(cluster, "b")
    assert not cluster.nodes["n1"].writes_alone()
    cluster.sync("n2")
    assert not cluster.nodes["n2"].writes_alone()
