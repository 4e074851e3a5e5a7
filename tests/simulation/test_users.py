"""Permissions under faults."""

import pytest

from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bench.verification.simulation.violation import Violation
from coterie.nodes.access import freshness
from coterie.protocols.raft.consensus import replication
from coterie.protocols.raft.consensus.messages import AppendEntries, Heartbeat
from coterie.protocols.raft.messages import NodeHeartbeat


@pytest.mark.parametrize("seed", [1, 2])
def test_all_workloads_run_as_a_user_while_users_change(seed):
    run = Simulation(seed, Options(seconds=6, groups=3, users=True))
    assert run.run().operations and run.users.denied


def started():
    run = Simulation(1, Options(seconds=60, groups=1, users=True))
    run.network.conditions = Conditions()
    for node in run.nodes.values():
        node.start()
    return run


def cut_off_a_node_that_knows_the_guest():
    run = started()
    run.users.start()
    engine = run.nodes["node1"].engine
    while "guest" not in engine.access.users.by_key:
        assert run.scheduler.now < 30
        run.scheduler.run_until(run.scheduler.now + 0.01)
    engine.receive = lambda *args, **kwargs: None
    run.scheduler.run_until(run.scheduler.now + 30)
    assert run.users.allowed


def test_a_node_that_cannot_learn_of_removals_serves_no_users(monkeypatch):
    cut_off_a_node_that_knows_the_guest()
    monkeypatch.setattr(freshness, "STALE_S", 1e9)
    with pytest.raises(Violation, match="without permission"):
        cut_off_a_node_that_knows_the_guest()


def test_a_node_that_gets_only_heartbeats_serves_no_removed_user():
    run = started()
    run.users.start()
    engines = [node.engine for node in run.nodes.values()]
    while not all("guest" in engine.access.users.by_key for engine in engines):
        assert run.scheduler.now < 30
        run.scheduler.run_until(run.scheduler.now + 0.01)
    spared = next(node.engine for node in run.nodes.values() if not node.leads())
    deliver = spared.log.on_message
    spared.log.on_message = lambda sender, m: type(m) is AppendEntries or deliver(sender, m)
    while not any(engine.access.users.removed_at for engine in engines):
        assert run.scheduler.now < 30
        assert spared.access.is_current()
        run.scheduler.run_until(run.scheduler.now + 0.01)
    run.scheduler.run_until(run.scheduler.now + freshness.STALE_S + 0.01)
    assert not spared.access.is_current()


@pytest.fixture
def earlier_leader(monkeypatch):
    """Its heartbeats have no `leader_commit`."""
    monkeypatch.setattr(replication, "_knows_all_commits", lambda _: False)


@pytest.mark.usefixtures("earlier_leader")
def test_heartbeats_alone_do_not_end_an_outage_at_once():
    run = started()
    run.scheduler.run_until(3)
    engine = next(node.engine for node in run.nodes.values() if not node.leads())
    deliver = engine.log.on_message
    engine.log.on_message = lambda sender, message: None
    run.scheduler.run_until(5)
    heartbeats = (Heartbeat, NodeHeartbeat)
    engine.log.on_message = lambda sender, m: type(m) in heartbeats and deliver(sender, m)
    run.scheduler.run_until(5.3)
    assert engine.log.leader(0)[0] and not engine.access.is_current()
    run.scheduler.run_until(5.2 + freshness.REJOIN_S)  # without appends, that lasts until about 6
    assert engine.access.is_current()


@pytest.mark.usefixtures("earlier_leader")
@pytest.mark.parametrize(("busy", "within_s"), [(False, 1.5), (True, 3.5)])
def test_a_node_that_the_leader_does_not_hear_serves_no_users(busy, within_s):
    """It gets heartbeats, but no entries."""
    run = started()
    run.scheduler.run_until(3)
    (leader,) = (name for name, node in run.nodes.items() if node.leads())
    unheard, heard = (name for name in run.nodes if name != leader)
    run.network.cut(unheard, leader, until=10)
    raft = run.nodes[leader].engine.log
    if busy:
        raft.as_leader._is_idle = lambda group: False
    while run.scheduler.now < 8:
        run.scheduler.run_until(run.scheduler.now + 0.02)
        assert run.nodes[heard].engine.access.is_current()
        if run.scheduler.now > 3 + within_s:
            assert not run.nodes[unheard].engine.access.is_current()
    assert run.nodes[unheard].engine.log.leader(0)[0] == leader
    run.scheduler.run_until(10.5)
    assert run.nodes[unheard].engine.access.is_current()
