"""Idle groups share one heartbeat per pair of nodes, and lose nothing that heartbeats provide."""

from __future__ import annotations

import copy

import msgspec
import pytest

from coterie.protocols.raft.consensus import rollback
from coterie.protocols.raft.consensus.messages import Heartbeat, RequestPreVote
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.messages import NodeHeartbeat
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Member

from support.raft_harness import PLUGINS, RaftCluster

SETTINGS = Settings()
REST_S = SETTINGS.rest_beats * SETTINGS.heartbeat_s


class ConnectedCluster(RaftCluster):
    """A running node has open connections, and so it gets a grace and may rest."""

    def boot(self, name, *more, **options):
        raft = super().boot(name, *more, **options)
        raft.detector.connection_age_s = lambda node: 100.0 if node in self.nodes else None
        return raft


def idle(groups: int = 3, nodes: int = 3, *, rests: bool = False, **options) -> RaftCluster:
    """n1 leads every group, and all of them hibernate."""
    kind = ConnectedCluster if rests else RaftCluster
    cluster = kind(nodes, groups=groups, versioned=True, batched=True, **options)
    cluster.turn_off_promotion()
    for number in range(groups):
        cluster.set_deadline("n1", cluster.time, number)
    cluster.advance(1.5)
    for number in range(groups):  # vote guards delay the first election
        cluster.nodes[cluster.leaders(number)[0]].transfer_leadership(number, "n1")
        cluster.flush(cluster.leaders(number)[0])
    cluster.advance(1.5)
    assert all(cluster.leaders(number) == ["n1"] for number in range(groups))
    assert awake(cluster) == []
    return cluster


def awake(cluster: RaftCluster) -> list[tuple[str, int]]:
    return [
        (name, number)
        for name, raft in cluster.nodes.items()
        for number, group in raft.groups.items()
        if not group.hibernating
    ]


def traffic(cluster: RaftCluster, seconds: float) -> list:
    """The packets of the next seconds."""
    seen, cut = [], cluster.cut
    cluster.cut = lambda packet: seen.append(packet) or cut(packet)
    cluster.advance(seconds)
    cluster.cut = cut
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("down", [(), ("n3",)])
def test_idle_traffic_and_work_do_not_depend_on_the_groups(down, monkeypatch):
    costs = []
    for groups in (2, 40):
        cluster = idle(groups)
        for name in down:
            cluster.crash(name)
        cluster.advance(1.0)
        with monkeypatch.context() as patch:
            patch.setattr(type(cluster.group("n1")), "touch", None)
            packets = traffic(cluster, 6.0)
        sizes = [len(msgspec.msgpack.encode(packet.message)) for packet in packets]
        costs.append((len(sizes), max(sizes)))
    assert costs[0] == costs[1]


def test_nodes_send_their_heartbeats_in_step_with_the_leader_of_group_0():
    cluster = idle()
    cluster.advance(0.013)
    cluster.nodes["n1"].transfer_leadership(1, "n2")
    cluster.flush("n1")
    cluster.advance(1.5)
    first, second = cluster.nodes["n1"].turn, cluster.nodes["n2"].turn
    assert cluster.leaders(1) == ["n2"] and first.beat_us == second.beat_us
    lead = first.beat - second.beat
    packets = traffic(cluster, 1.0)
    assert first.beat - second.beat == lead
    assert not any(getattr(p.message, "urgent", False) for p in packets if p.to != "n3")
    for _ in range(4):  # real timers fire a little late
        first.next_beat += 0.002
        cluster.advance(first.next_beat - cluster.time + 0.001)
        assert first.beat_us == second.beat_us


def test_a_write_wakes_only_its_group_and_reaches_every_replica():
    cluster = idle()
    cluster.propose("n1", "a", group=1)
    cluster.settle()
    assert awake(cluster) == [("n1", 1), ("n2", 1), ("n3", 1)]
    cluster.advance(0.2)
    assert awake(cluster) == []
    assert [cluster.texts(name, 1) for name in cluster.names] == [["a"]] * 3


def test_a_read_needs_responses_of_its_own_group():
    cluster = idle()
    cluster.cut = lambda packet: type(packet.message) is Heartbeat
    cluster.read("n1", "read", group=1)
    cluster.advance(0.1)
    assert cluster.ports["n1"].read_tokens == []


def test_a_lost_append_is_noticed_by_the_digest():
    cluster = idle()
    cluster.propose("n1", "a", group=1)
    cluster.drop(to="n3")
    cluster.advance(0.3)
    assert cluster.texts("n3", 1) == ["a"]
    assert awake(cluster) == []


def test_a_standby_gets_its_entries_before_the_group_hibernates():
    cluster = idle()
    for _ in range(2):  # the first time, a reading of the clocks is due as well
        for text in "ab":
            cluster.propose("n1", text, token=object(), group=1)
            cluster.settle()
        assert cluster.group("n1", 1).leading.standbys
        cluster.advance(0.2)
    assert [cluster.texts(name, 1) for name in cluster.names] == [["a", "b"] * 2] * 3


def test_responses_for_a_busy_group_do_not_count_for_a_hibernating_one():
    cluster = idle()
    cluster.cut = lambda packet: packet.to == "n1" and getattr(packet.message, "group", 0) != 2
    for number in range(20):
        cluster.propose("n1", str(number), group=2)
        cluster.advance(0.02)
    assert cluster.group("n1", 2).role is Role.LEADER
    assert cluster.group("n1", 1).role is not Role.LEADER


def test_new_versions_reach_a_hibernating_partition():
    cluster = idle()
    versions = cluster.group("n1").replica.versions = tuple((dict(PLUGINS) | {"note": 2}).items())
    cluster.beat("n1")
    assert cluster.group("n1", 1).configuration.plugins == versions


def test_a_learner_that_lost_entries_does_not_hibernate_without_them():
    cluster = idle(groups=1, nodes=4, learners=["n4"])
    older = copy.deepcopy(cluster.disks["n4"])
    cluster.propose("n1", "a")
    cluster.advance(0.5)
    cluster.crash("n4")
    cluster.disks["n4"] = older
    cluster.boot("n4")
    cluster.advance(2 * rollback.VERIFY_EVERY_BEATS * SETTINGS.heartbeat_s)
    assert cluster.texts("n4") == ["a"]


@pytest.mark.parametrize("rests", [False, True])
def test_followers_keep_their_own_election_timeouts(rests):
    cluster = idle(groups=8, rests=rests)
    cluster.beat("n1")
    cluster.settle()
    cluster.crash("n1")
    began = cluster.time
    timeouts = [min(cluster.group(n, g).timeout_s for n in ("n2", "n3")) for g in range(8)]
    for timeout_s, number in sorted(zip(timeouts, range(8), strict=True)):
        assert cluster.leaders(number) == []
        cluster.advance(began + timeout_s + 1e-6 - cluster.time)
        assert len(cluster.leaders(number)) == 1


def test_a_leader_that_hears_nobody_steps_down():
    cluster = idle()
    cluster.cut = lambda packet: packet.to == "n1"
    cluster.advance(SETTINGS.election_timeout_max_s + 2 * SETTINGS.heartbeat_s)
    assert all(group.role is not Role.LEADER for group in cluster.nodes["n1"].groups.values())


def test_a_group_without_a_quorum_steps_down_beside_one_that_has_it():
    cluster = idle(groups=2)
    cluster.crash("n3")
    cluster.advance(1.0)
    cluster.nodes["n2"].hosted.drop(1, dropped_at=1)
    cluster.advance(0.6)
    assert cluster.group("n1", 0).role is Role.LEADER
    assert cluster.group("n1", 1).role is not Role.LEADER


def test_a_deposed_leaders_other_groups_do_not_keep_its_followers_waiting():
    cluster = idle()
    deposed = cluster.group("n1", 1)
    deposed.touch()
    deposed.become_follower(deposed.term, None)
    cluster.flush("n1")
    cluster.cut = lambda packet: packet.sender == "n1" and type(packet.message) is RequestPreVote
    cluster.advance(SETTINGS.election_timeout_max_s + 0.01)
    assert cluster.leaders(1) in (["n2"], ["n3"])
    assert cluster.leaders(2) == ["n1"]


def test_a_cut_off_follower_neither_wakes_nor_deposes_the_others():
    cluster = idle()
    cluster.cut = lambda packet: (packet.sender, packet.to) == ("n1", "n3")
    cluster.advance(1.0)
    packets = traffic(cluster, 2.0)
    assert any(type(packet.message) is RequestPreVote for packet in packets)
    assert not any(type(packet.message) is Heartbeat for packet in packets)
    assert {name for name, _ in awake(cluster)} == {"n3"}


def test_a_follower_that_is_not_heard_follows_and_knows_that_it_may_be_behind():
    cluster = idle()
    cluster.cut = lambda packet: packet.sender == "n3"
    cluster.advance(1.0)
    for text in "abc":
        cluster.propose("n1", text, group=1)
        cluster.settle()
        cluster.advance(0.2)
    cluster.advance(3.0)
    unheard, heard = cluster.group("n3", 1), cluster.group("n2", 1)
    assert unheard.leader == "n1" and awake(cluster) == []
    assert unheard.following.last_append_at < cluster.time - 2.0 < heard.following.last_append_at
    cluster.cut = lambda packet: False
    cluster.advance(0.3)
    assert cluster.texts("n3", 1) == ["a", "b", "c"]


def test_a_restarted_follower_catches_up_and_lifts_its_vote_guard():
    cluster = idle(guarded=True)
    cluster.crash("n3")
    cluster.propose("n1", "a", group=1)
    cluster.advance(1.0)
    cluster.restart("n3")
    cluster.advance(0.6)
    assert cluster.texts("n3", 1) == ["a"]
    assert all(group.guard is None for group in cluster.nodes["n3"].groups.values())
    assert awake(cluster) == []


def test_a_rollback_is_found_and_repaired_without_a_write():
    cluster = idle()
    older = copy.deepcopy(cluster.disks["n3"])
    cluster.propose("n1", "a", group=1)
    cluster.advance(0.5)
    cluster.crash("n3")
    cluster.disks["n3"] = older
    cluster.boot("n3")
    cluster.advance(2 * rollback.VERIFY_EVERY_BEATS * SETTINGS.heartbeat_s)
    assert "rollback" in dict(cluster.ports["n1"].warnings)
    assert cluster.texts("n3", 1) == ["a"]


def test_a_learner_of_a_partition_is_promoted_once_the_policy_allows_it():
    cluster = idle()
    members = list(cluster.group("n1", 1).members.values())
    members[2] = Member("n3", members[2].incarnation, voter=False)
    assert cluster.nodes["n1"].reconfigure(1, members) is None
    cluster.flush("n1")
    cluster.advance(1.0)
    cluster.promotes = True
    cluster.advance(0.3)
    assert cluster.group("n3", 1).voting


@pytest.mark.parametrize(("rests", "lost_us"), [(False, 51_000), (True, 151_000)])
def test_log_time_runs_on_and_survives_a_failover(rests, lost_us):
    cluster = idle(rests=rests)
    began_us = cluster.nodes["n1"].log_time_us(0)
    cluster.advance(10.0)
    reached_us = cluster.nodes["n1"].log_time_us(0)
    assert reached_us - began_us == pytest.approx(10e6, abs=10)
    cluster.crash("n1")
    cluster.advance(0.4)
    (leader,) = cluster.leaders()
    assert reached_us - lost_us <= cluster.group(leader).log.entries[-1].time_us <= reached_us


def test_log_time_is_stored_while_a_deadline_is_pending():
    cluster = idle()
    cluster.propose("n1", "a", group=1)
    cluster.settle()
    cluster.remember_client("n1", 1)
    last = cluster.group("n1", 1).log.last_index
    cluster.advance(SETTINGS.tick_s + 0.2)
    assert cluster.group("n3", 1).log.last_index == last + 1


def test_a_stall_stops_log_time_and_is_recorded_as_an_outage():
    cluster = idle(nodes=1)
    raft = cluster.nodes["n1"]
    cluster.beat("n1")
    began_us = raft.log_time_us(0)
    cluster.time += 2.0
    cluster.advance(0.0)
    counted_us = SETTINGS.time_step_us + REST_S * 1e6  # a node without peers rests
    assert raft.log_time_us(0) - began_us == pytest.approx(counted_us, abs=10)
    outage_us = cluster.group("n1", 1).replica.moment.outage_us
    assert outage_us == pytest.approx(2e6 - counted_us, abs=10)


@pytest.mark.parametrize("name", ["n1", "n3"])
@pytest.mark.parametrize("step_us", [-50_000, 3_600_000_000])
@pytest.mark.parametrize("rests", [False, True])
def test_a_stepped_wall_clock_gets_a_new_epoch(name, step_us, rests):
    cluster = idle(rests=rests)
    replica, voter = cluster.group("n1", 1).replica, cluster.incarnations[name]
    before_us = dict(replica.clock_mark.epochs)[voter]
    cluster.wall_errors_us[name] = step_us
    cluster.advance(1.2)
    assert dict(replica.clock_mark.epochs)[voter] - before_us == pytest.approx(step_us, abs=10)
    assert replica.moment.outage_us == 0


def test_a_hibernating_peer_counts_as_live_until_it_falls_silent():
    cluster = idle()
    hosted = cluster.nodes["n1"].hosted
    cluster.crash("n3")
    cluster.advance(1.0)
    assert hosted.live() == ["n1", "n2"]
    assert [hosted.is_healthy_voter(1, name) for name in ("n2", "n3")] == [True, False]


# --- rests ---


def heartbeats(cluster: RaftCluster, seconds: float, sender: str = "n1") -> int:
    packets = traffic(cluster, seconds)
    return sum(
        type(packet.message) is NodeHeartbeat and (packet.sender, packet.to) == (sender, "n3")
        for packet in packets
    )


def test_an_idle_leader_skips_two_of_three_heartbeats_but_counts_them():
    cluster = idle(rests=True)
    turn = cluster.nodes["n1"].turn
    beat = turn.beat
    assert heartbeats(cluster, 3.0) == 20
    assert turn.beat - beat == 60 and awake(cluster) == []


def test_resting_nodes_fall_into_step_and_send_no_separate_responses():
    cluster = idle(rests=True)
    for number, name in ((1, "n2"), (2, "n3")):
        cluster.advance(0.063)
        cluster.nodes["n1"].transfer_leadership(number, name)
        cluster.flush("n1")
    cluster.advance(1.5)
    assert len({raft.turn.beat_us for raft in cluster.nodes.values()}) == 1
    assert not any(getattr(packet.message, "urgent", False) for packet in traffic(cluster, 3.0))
    assert heartbeats(cluster, 3.0, "n2") == 20


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_node_without_a_grace_sends_and_gets_every_heartbeat(name):
    cluster = idle(rests=True)
    cluster.settings = msgspec.structs.replace(cluster.settings, peer_grace_s=0)
    cluster.restart(name)
    cluster.advance(1.5)
    for number in range(3):
        cluster.nodes[cluster.leaders(number)[0]].transfer_leadership(number, "n1")
        cluster.flush(cluster.leaders(number)[0])
    cluster.advance(1.5)
    assert heartbeats(cluster, 3.0) == 60 and awake(cluster) == []


def test_occasional_writes_commit_at_once_and_cause_no_further_heartbeats():
    cluster = idle(rests=True)
    cluster.beat("n1")
    turn, beats = cluster.nodes["n1"].turn, set()
    for number in range(30):
        cluster.propose("n1", str(number), group=1)
        cluster.settle()
        assert len(cluster.texts("n1", 1)) == number + 1
        cluster.advance(0.1)
        beats.add(turn.beat_us)
    cluster.advance(0.2)
    assert len(beats) <= 22 and len(cluster.texts("n3", 1)) == 30 and awake(cluster) == []


def test_a_follower_does_not_take_its_leaders_rest_for_a_pause_of_its_own():
    cluster = idle(groups=8, rests=True)
    cluster.cut = lambda packet: "n1" in (packet.sender, packet.to)
    cluster.advance(0.6)
    assert max(cluster.group("n2", number).following.paused_s for number in range(8)) < 0.025


def test_a_leader_that_cannot_rest_asks_for_responses_in_time():
    cluster = idle(rests=True)
    cluster.settings = msgspec.structs.replace(cluster.settings, peer_grace_s=0)
    cluster.restart("n1")
    cluster.advance(1.5)
    for number in range(3):
        cluster.nodes[cluster.leaders(number)[0]].transfer_leadership(number, "n1")
        cluster.flush(cluster.leaders(number)[0])
    cluster.advance(1.5)
    cluster.nodes["n2"].turn.links.clear()  # as if it had never led
    turn = cluster.nodes["n1"].turn
    for _ in range(100):
        cluster.advance(0.01)
        assert turn.beat - turn.links["n2"].confirmed_beat <= turn.silence_beats // 2


@pytest.mark.parametrize("number", [0, 1])
def test_a_group_that_wakes_after_a_rest_keeps_its_followers_healthy(number):
    cluster = idle(rests=True)
    turn, group = cluster.nodes["n1"].turn, cluster.group("n1", number)
    cluster.beat("n1")
    cluster.settle()
    # One response is lost, and the group wakes too early to get the next.
    cluster.cut = lambda packet: packet.to == "n1"
    cluster.advance(0.32)
    assert group.hibernating and turn.beat - turn.links["n2"].confirmed_beat == turn.silence_beats
    healthy = []
    cluster.cut = lambda packet: healthy.append(group.is_healthy_voter("n2"))
    group.touch()
    cluster.flush("n1")
    cluster.settle()
    cluster.advance(0.2)
    assert healthy and all(healthy) and awake(cluster) == []


def test_a_new_leadership_ends_a_rest():
    cluster = idle(rests=True)
    cluster.nodes["n1"].transfer_leadership(1, "n2")
    cluster.flush("n1")
    cluster.advance(1.0)
    cluster.beat("n1")
    cluster.nodes["n2"].transfer_leadership(1, "n1")
    cluster.flush("n2")
    cluster.settle()
    assert cluster.leaders(1) == ["n1"]
    assert cluster.nodes["n1"].turn.next_beat <= cluster.time + SETTINGS.heartbeat_s * 1.1


@pytest.mark.parametrize("after_s", [0.0, 0.07, 0.14])
def test_a_rest_delays_no_election_after_a_kill(after_s):
    cluster = idle(groups=8, rests=True)
    cluster.beat("n1")
    cluster.settle()
    cluster.advance(after_s)
    timeouts = [min(cluster.group(n, g).timeout_s for n in ("n2", "n3")) for g in range(8)]
    cluster.crash("n1")
    cluster.advance(min(timeouts) - after_s + 1e-6)
    assert cluster.leaders(timeouts.index(min(timeouts)))


@pytest.mark.parametrize(
    ("settings", "beats"),
    [
        (Settings(), 2),
        (Settings(peer_grace_s=0.3), 0),
        (Settings(heartbeat_s=0.075), 1),
        (Settings(election_timeout_max_s=0.16), 1),
        (Settings(election_timeout_max_s=1.0), 2),
    ],
)
def test_a_rest_fits_within_the_election_timeouts(settings, beats):
    assert settings.rest_beats == beats
