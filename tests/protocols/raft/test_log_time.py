"""Log time across leader changes: no deadline may expire early."""

from __future__ import annotations

import pytest

from coterie.protocols.raft.settings import Settings
from coterie.protocols.raft.timing.clocks import LeaderClock

from support.raft_harness import RaftCluster


def ahead(cluster: RaftCluster) -> int:
    """n1 leads; n3 hears how its time goes on, n2 does not. The time that n3 heard."""
    cluster.elect("n1")
    cluster.settle()
    for _ in range(10):
        cluster.time += 0.06
        cluster.beat("n1")
        cluster.drop(to="n2")
        cluster.settle()
    reached = cluster.nodes["n3"].log_time_us(0)
    assert reached > cluster.nodes["n2"].log_time_us(0) + 500_000
    cluster.crash("n1")
    return reached


def test_a_leader_goes_on_from_the_time_its_log_was_counted_by() -> None:
    cluster = RaftCluster()
    reached = ahead(cluster)
    cluster.elect("n2")
    cluster.propose("n2", "a")
    cluster.settle()
    time_us = cluster.group("n2").log.entries[-1].time_us
    assert time_us < reached
    cluster.crash("n2")
    cluster.restart("n1")
    cluster.elect("n3")
    assert cluster.nodes["n3"].log_time_us(0) < reached
    assert cluster.nodes["n3"].log_time_us(0) >= time_us


def test_a_new_leader_continues_from_the_log_time_it_received() -> None:
    cluster = RaftCluster()
    reached = ahead(cluster)
    cluster.elect("n3")
    assert cluster.nodes["n3"].log_time_us(0) == reached


@pytest.mark.parametrize("heartbeat_s", [0.05, 1.0])
def test_an_idle_leader_keeps_up_with_the_clock(heartbeat_s: float) -> None:
    """Else sessions and leases end late where heartbeats are rare."""
    settings = Settings(
        heartbeat_s=heartbeat_s,
        election_timeout_min_s=4 * heartbeat_s,
        election_timeout_max_s=8 * heartbeat_s,
    )
    cluster = RaftCluster(settings=settings)
    cluster.elect("n1")
    cluster.settle()
    began_s, began_us = cluster.time, cluster.nodes["n1"].log_time_us(0)
    for _ in range(20):
        cluster.beat("n1")
        cluster.settle()
    passed_us = cluster.nodes["n1"].log_time_us(0) - began_us
    assert passed_us == pytest.approx((cluster.time - began_s) * 1e6, abs=20)


@pytest.mark.parametrize("transfers", [False, True])
@pytest.mark.parametrize("entry", ["tick", "clock mark"])
def test_a_periodic_entry_waits_for_a_transfer(monkeypatch, entry, transfers) -> None:
    """It could reach the voters before the target's vote request, which they would then refuse."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.settle()
    group = cluster.group("n1")
    last = group.log.last_index
    assert not transfers or cluster.nodes["n1"].transfer_leadership(0, "n3")
    if entry == "tick":
        monkeypatch.setattr(type(group.replica), "deadlines_pending", lambda _: True)
        group.leading.appended_at -= group.settings.tick_s + 1
        cluster.beat("n1")
    else:
        LeaderClock(group).on_reading(group.incarnation, 0, 10**15)
    assert group.log.last_index == last + (not transfers)
