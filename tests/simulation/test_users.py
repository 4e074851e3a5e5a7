"""Permissions under faults."""

import pytest

from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bench.verification.simulation.violation import Violation
from coterie.nodes.access import freshness
from coterie.protocols.raft.consensus.messages import AppendEntries


@pytest.mark.slow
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


@pytest.mark.slow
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
