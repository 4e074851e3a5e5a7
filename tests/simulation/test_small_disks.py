"""Backlogs on small, unequal disks."""

from functools import partial

import msgspec
import pytest

from coterie.bench.verification.simulation.faults import shortage
from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Failed, Simulation
from coterie.bench.verification.simulation.workloads.backlog import Backlog
from coterie.protocols.bodies.disk_reports import DiskReports
from coterie.protocols.bodies.repair import BodyRepair
from coterie.protocols.bodies.store import Bodies
from coterie.protocols.queue.quotas import Quotas

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture(autouse=True)
def only_scripted_changes_and_failures(monkeypatch):
    monkeypatch.setattr(shortage, "FAILURE_SHARE", 0.0)
    monkeypatch.setattr(shortage, "GREEDY_SHARE", 0.0)
    monkeypatch.setattr(shortage, "CHANGES_MAX", 0)


def scripted(taken="none", seconds=10.0, seed=1, **settings):
    """A run with one backlog, and no other clients or faults."""
    sim = Simulation(seed, Options(seconds, groups=2, fill_disks=taken))
    sim.scenario.settings = msgspec.structs.replace(sim.scenario.settings, **settings)
    sim.network.conditions = Conditions()
    sim.faults.start = sim.clients.start = lambda: None
    for node in sim.nodes.values():
        node.storage.stall_share = 0.0
    return sim


def resize(sim, **mebibytes):
    for name, size in mebibytes.items():
        sim.nodes[name].storage.volume.capacity = round(size * MIB)


@pytest.mark.parametrize("greedy_share", [0.0, 1.0])
def test_a_purge_alone_heals_one_disk_that_another_program_has_filled(monkeypatch, greedy_share):
    monkeypatch.setattr(shortage, "GREEDY_SHARE", greedy_share)
    sim = scripted("one")
    assert "purge_healed_disk" in sim.run().paths
    assert sum(node.storage.volume.taken > 0 for node in sim.nodes.values()) == 1
    assert all(node.life == 1 for node in sim.nodes.values())
    monkeypatch.setattr(DiskReports, "on_files_in_use", lambda *_: None)
    with pytest.raises(Failed, match="no convergence"):
        scripted("one").run()


@pytest.mark.parametrize("seed", range(1, 5))
def test_starting_the_failed_node_lets_a_purge_heal_the_full_one(monkeypatch, seed):
    monkeypatch.setattr(shortage, "FAILURE_SHARE", 1.0)
    monkeypatch.setattr(shortage, "GREEDY_SHARE", 1.0)
    sim = scripted("one", seed=seed)
    sim.shortage._purge_early_s = 2.0  # the failed node restarts when the faults end
    summary = sim.run()
    assert summary.faults["kill"] == 1
    assert "purge_healed_disk" in summary.paths and "space_freed" not in summary.paths


@pytest.mark.parametrize("taken", ["two", "all"])
def test_freeing_space_heals_a_majority_of_full_disks(monkeypatch, taken):
    monkeypatch.setattr(shortage.Shortage, "_may_take", lambda _, node: node.up)
    sim = scripted(taken)
    assert "space_freed" in sim.run().paths
    assert all(node.life == 1 for node in sim.nodes.values())


def test_a_run_without_the_purge_ends_unhealthy(monkeypatch):
    monkeypatch.setattr(Backlog, "purge", lambda self: setattr(self, "unfinished", ""))
    sim = scripted("one")
    with pytest.raises(Failed, match="no convergence"):
        sim.run()
    nodes = sim.nodes.items()
    assert any(f"the disk of {name} is full" in node.health_problems() for name, node in nodes)


def test_puts_fill_a_disk_unless_they_obey_its_measured_room(monkeypatch):
    assert "disk_limit" in scripted().run().paths
    monkeypatch.setattr(Quotas, "set_room", lambda *_: None)
    with pytest.raises(Failed, match="has filled its own disk"):
        scripted().run()


def with_move_to_small_disk():
    sim = scripted(seconds=14.0)
    resize(sim, node1=2.5, node2=2.5, node3=2.5)

    def add():
        sim.membership.add()
        resize(sim, node4=1.25)

    sim.scheduler.at(8.0, add)
    return sim


def test_a_move_to_a_small_disk_waits_for_the_purge(monkeypatch):
    assert "copy_waited_for_room" in with_move_to_small_disk().run().paths
    monkeypatch.setattr(Bodies, "_room_left", lambda *_: 100 * MIB)
    with pytest.raises(Failed, match="node4 has filled its own disk"):
        with_move_to_small_disk().run()


@pytest.mark.parametrize("tail_bytes", [0, 16 * MIB], ids=["snapshot", "entries"])
def test_a_small_disk_is_not_filled_by_the_backlog_that_its_node_missed(tail_bytes):
    sim = scripted(seconds=14.0, tail_bytes=tail_bytes)
    resize(sim, node1=2.5, node2=2.5, node3=1.25)
    sim.scheduler.at(1.5, sim.nodes["node3"].crash)
    sim.scheduler.at(9.0, sim.nodes["node3"].start)
    assert "copy_waited_for_room" in sim.run().paths


def test_a_leader_without_its_bodies_leads_again_only_when_it_has_them(monkeypatch):
    sim = scripted(seconds=100.0)
    scheduler = sim.scheduler

    def until(condition):
        while not condition():
            assert scheduler.now < 30.0
            scheduler.run_until(scheduler.now + 0.01)

    def lose_a_file(node):
        store = node.engine.bodies.store
        file = store.files(1)[0]
        node.storage.snapshot_disk.remove(f"1-{file.number}-{file.size}.bodies")
        store.read(1, file, 0, 1, lambda _: None)
        until(lambda: not store.is_complete(1))

    for node in sim.nodes.values():
        node.start()
    sim.shortage.start()
    until(lambda: "disk_limit" in sim.checkers.reached and not sim.membership.unplaced())
    table = sim.nodes["node1"].engine.replicas[0].machines["placement"]
    preferred, second, complete = (sim.nodes[name] for name in table.groups[1].nodes)
    _, term = preferred.engine.log.leader(1)

    with monkeypatch.context() as patch:
        patch.setattr(BodyRepair, "on_fetched", lambda *_: None)
        lose_a_file(second)
        lose_a_file(preferred)
        until(partial(complete.leads, 1))
        scheduler.run_until(scheduler.now + 4 * sim.scenario.settings.return_s)
        assert preferred.engine.log.leader(1) == (complete.name, term + 1)

    until(partial(preferred.leads, 1))
    assert preferred.engine.bodies.store.is_complete(1)
