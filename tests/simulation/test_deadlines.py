"""Deadlines survive long idle periods, failovers and restarts.

Each run has one session and no clock drift, so any error in a deadline comes from the protocol.
"""

from __future__ import annotations

import errno
from typing import Any

import pytest

from coterie.bench.verification.simulation import scenario, scheduler
from coterie.bench.verification.simulation.network import Conditions, Frame
from coterie.bench.verification.simulation.node import SimulatedNode
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bus.codec import RequestFrame
from coterie.nodes.storage.disk import disk_error
from coterie.protocols.plugin import CONTROL
from coterie.protocols.raft.settings import Settings
from coterie.protocols.session.messages import OpenSession

pytestmark = pytest.mark.slow

MINUTE_S = 60.0


class QuietSimulation(Simulation):
    """Three nodes on a good network, without clients and without faults."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(scenario, "draw_settings", lambda *_: Settings(partitions=0))
        monkeypatch.setattr(scenario, "draw_conditions", lambda _: Conditions())
        monkeypatch.setattr(scheduler, "EVENTS_MAX", 20_000_000)
        super().__init__(1, Options(seconds=100_000.0, groups=1))
        self.cluster.checker.check_every = 1_000
        for node in self.nodes.values():
            node.clock.run_at(1.0, 0.0)
            node.start()
        self.until_led()

    def until_led(self) -> SimulatedNode:
        for _ in range(100):
            self.scheduler.run_until(self.scheduler.now + 0.1)
            for node in self.nodes.values():
                if node.leads() and self.sessions(node) is not None:
                    return node
        raise AssertionError("no leader")

    @staticmethod
    def sessions(node: SimulatedNode) -> dict[int, Any] | None:
        if node.engine is None:
            return None
        table: Any = node.engine.replicas[CONTROL].machines["session"]
        sessions: dict[int, Any] = table.sessions
        return sessions

    def open(self, ttl_s: float) -> float:
        """Open a session at the leader; the time at which it was granted."""
        leader = self.until_led()
        assert leader.engine is not None
        request = RequestFrame(
            77, 0, CONTROL, 0, 0, [-1], [OpenSession(1, int(ttl_s * 1e6), "quiet")]
        )
        leader.receive("nobody", Frame("session", leader.engine.identity.cluster, request))
        while not self.sessions(leader):
            self.scheduler.run_until(self.scheduler.now + 0.01)
        return self.scheduler.now

    def expired_at(self, limit_s: float) -> float:
        """Run until no node that is up has the session any more; after a restart of all, first
        until one has read it from its disk."""
        while not any(self.sessions(node) for node in self.nodes.values()):
            assert self.scheduler.now < limit_s, "the session is lost"
            self.scheduler.run_until(self.scheduler.now + 0.05)
        while any(self.sessions(node) for node in self.nodes.values()):
            assert self.scheduler.now < limit_s, "the session does not end"
            self.scheduler.run_until(self.scheduler.now + 0.05)
        return self.scheduler.now


def test_an_idle_group_keeps_a_deadline_of_half_an_hour_over_a_failover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = QuietSimulation(monkeypatch)
    sim.scheduler.run_until(30 * MINUTE_S)
    opened = sim.open(30 * MINUTE_S)
    sim.scheduler.run_until(opened + 17 * MINUTE_S + 3.3)
    leader = sim.until_led()
    leader.crash(power=False)
    sim.scheduler.run_until(sim.scheduler.now + 2.0)
    leader.start()
    late_s = sim.expired_at(opened + 31 * MINUTE_S) - opened - 30 * MINUTE_S
    assert 0.0 <= late_s < 1.0


@pytest.mark.parametrize("down_s", [0.5, 600.0])
def test_a_restart_of_all_keeps_a_deadline(monkeypatch: pytest.MonkeyPatch, down_s: float) -> None:
    """Log time stops without a leader, and time that was not persisted is granted again."""
    sim = QuietSimulation(monkeypatch)
    opened = sim.open(2 * MINUTE_S)
    sim.scheduler.run_until(opened + MINUTE_S + 4.9)
    for node in sim.nodes.values():
        node.crash()
    sim.scheduler.run_until(sim.scheduler.now + down_s)
    for node in sim.nodes.values():
        node.start()
    late_s = sim.expired_at(opened + down_s + 3 * MINUTE_S) - opened - down_s - 2 * MINUTE_S
    assert 0.0 <= late_s < 5.5


def test_full_disks_do_not_hand_each_other_the_leadership_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = QuietSimulation(monkeypatch)
    monkeypatch.setattr(sim.cluster, "on_full", lambda node: None)
    for node in sim.nodes.values():
        error: Any = disk_error("writing", OSError(errno.ENOSPC, "No space left on device"))
        error.snapshot_bytes, node.storage.snapshot_disk.room = 1, 0
        node.on_full(error)
    before = sim.until_led().engine
    assert before is not None
    term = before.log.leader(CONTROL)[1]
    sim.scheduler.run_until(sim.scheduler.now + 10.0)
    after = sim.until_led().engine
    assert after is not None
    assert after.log.leader(CONTROL)[1] - term < 10
