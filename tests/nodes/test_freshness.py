"""A follower trusts its users for as long as it keeps up with the leader's commit index."""

from collections import deque

import pytest

from coterie.nodes.access.freshness import BACKLOG_S, STALE_S, Freshness
from coterie.protocols.raft.consensus.messages import AppendEntries
from coterie.protocols.raft.settings import Settings

from support.raft_harness import RaftCluster

BEAT_S = Settings().heartbeat_s
TIMEOUT_S = Settings().election_timeout_max_s


class Cluster(RaftCluster):
    """n1 leads. Each note "user" is a change to the users."""

    def __init__(self, watched="n2"):
        super().__init__(3, versioned=True)
        self.set_deadline("n1", self.time, 0)
        self.advance(0.01)
        assert self.leaders() == ["n1"]
        self.watched = watched
        self.freshness = Freshness(watched)
        assert self.watch(1.0)[-1]

    def watch(self, seconds, note=None):
        """Whether the watched node serves users, after each heartbeat."""
        samples = []
        for _ in range(round(seconds / BEAT_S)):
            if note is not None:
                self.propose("n1", note, token=object())
            self.advance(BEAT_S)
            self.freshness.update(self.group(self.watched), self.time)
            samples.append(self.time < self.freshness.until)
        return samples


def is_append_to_n2(packet):
    return packet.to == "n2" and type(packet.message) is AppendEntries


def is_from_n2(packet):
    return packet.sender == "n2"


def test_a_follower_that_gets_no_entries_serves_users_while_nothing_is_committed():
    cluster = Cluster()
    cluster.cut = is_append_to_n2
    assert all(cluster.watch(5.0))


@pytest.mark.parametrize("is_lost", [is_append_to_n2, is_from_n2])
def test_a_follower_that_lacks_any_commit_stops_within_a_second(is_lost):
    cluster = Cluster()
    cluster.cut = is_lost
    cluster.watch(1.0)
    cluster.watch(STALE_S, "lock")
    assert "lock" not in cluster.texts("n2")
    assert not any(cluster.watch(3.0))


@pytest.mark.parametrize("note", [None, "lock"], ids=["idle", "busy"])
def test_an_unfit_follower_stops_within_a_second(note):
    cluster = Cluster()
    cluster.set_full("n2")
    cluster.watch(STALE_S + BEAT_S, note)
    assert not any(cluster.watch(3.0, note))
    cluster.set_full("n2", False)
    assert cluster.watch(1.0, note)[-1]


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [is_append_to_n2, is_from_n2])
@pytest.mark.parametrize("note", [None, "lock"], ids=["idle", "busy"])
@pytest.mark.parametrize("before_s", [0.0, 0.3, 0.8, 3.0])
def test_a_follower_that_misses_a_change_stops_within_a_second(is_lost, note, before_s):
    cluster = Cluster()
    cluster.cut = is_lost
    cluster.watch(before_s, note)
    cluster.cut = lambda packet: is_lost(packet) or is_append_to_n2(packet)
    cluster.propose("n1", "user")
    cluster.settle()
    assert "user" in cluster.texts("n1")
    cluster.watch(STALE_S, note)
    assert not any(cluster.watch(4.0, note))
    cluster.cut = lambda packet: False
    assert cluster.watch(1.0, note)[-1]


def test_a_follower_serves_users_while_it_hibernates_and_as_it_wakes():
    cluster = Cluster()
    assert all(cluster.watch(5.0))
    assert cluster.group("n2").hibernating
    cluster.propose("n1", "lock")
    cluster.settle()
    cluster.freshness.update(cluster.group("n2"), cluster.time)
    assert cluster.time < cluster.freshness.until


def test_a_hibernating_leader_that_hears_nobody_confirms_nothing():
    cluster = Cluster()
    cluster.nodes["n1"].detector.connection_age_s = lambda _: 100.0
    cluster.cut = lambda packet: packet.to == "n1"
    cut_at = cluster.time
    cluster.watch(1.0)
    assert cluster.leaders() == ["n1"]
    assert cluster.freshness.until <= cut_at + TIMEOUT_S + BEAT_S + STALE_S


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["leader", "follower"])
@pytest.mark.parametrize(("pause_s", "is_trusted"), [(0.8, True), (1.2, False)])
def test_messages_that_were_sent_during_a_long_pause_confirm_nothing(name, pause_s, is_trusted):
    """A node cannot tell them from new ones, and the change may be further back in its socket."""
    cluster = Cluster(watched=name)
    cluster.advance(pause_s)
    assert cluster.watch(BACKLOG_S) == [is_trusted] * round(BACKLOG_S / BEAT_S)
    assert cluster.watch(3 * BEAT_S)[-1]


def test_a_follower_that_is_always_a_change_behind_serves_users():
    cluster = Cluster()
    delayed = deque()
    cluster.cut = lambda packet: is_append_to_n2(packet) and not delayed.append(packet)
    cluster.watch(2 * BEAT_S, "user")
    for _ in range(60):
        assert cluster.watch(BEAT_S, "user") == [True]
        assert cluster.group("n2").replica.applied < cluster.group("n2").following.reported_commit
        while len(delayed) > 2:
            cluster.hand("n1", "n2", delayed.popleft().message)


def test_a_new_leader_reports_no_commit_before_it_has_committed_in_its_term():
    cluster = Cluster()
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    cluster.nodes["n1"].transfer_leadership(0, "n3")
    cluster.flush("n1")
    cluster.advance(2 * BEAT_S)
    assert cluster.group("n2").leader == "n3"
    assert cluster.group("n2").following.reported_commit is None
    cluster.cut = lambda packet: False
    cluster.advance(4 * BEAT_S)
    assert cluster.group("n2").following.reported_commit == cluster.group("n3").commit


def test_a_leader_that_hears_no_majority_reports_no_commit():
    cluster = Cluster()
    cluster.nodes["n1"].detector.connection_age_s = lambda _: 100.0
    cluster.cut = lambda packet: packet.to == "n1"
    cluster.watch(TIMEOUT_S + 2 * BEAT_S, "lock")
    assert cluster.leaders() == ["n1"]
    assert cluster.group("n2").following.reported_commit is None
