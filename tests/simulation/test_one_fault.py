"""The cluster serves while one fault lasts, and heals by itself afterwards."""

import pytest

from coterie.bench.verification.simulation.faults.single import SINGLE_FAULTS
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Failed, Simulation, simulate
from coterie.nodes.engine.engine import Engine
from coterie.nodes.storage.maintenance import DiskMaintenance
from coterie.protocols.raft.settings import Settings

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("users", [False, True])
@pytest.mark.parametrize("kind", SINGLE_FAULTS)
def test_calls_succeed_during_the_fault(kind, users):
    seed = 2 * list(SINGLE_FAULTS).index(kind) + users
    assert simulate(seed, Options(5.0, one_fault=kind, users=users)).faults == {kind: 1}


def assert_some_seed_times_out(options):
    with pytest.raises(Failed, match="times out with one fault"):
        for seed in range(1, 21):
            simulate(seed, options)


def test_a_full_leader_must_transfer_its_leaderships(monkeypatch):
    monkeypatch.setattr(DiskMaintenance, "transfer_leaderships", lambda *_: None)
    assert_some_seed_times_out(Options(5.0, one_fault="disk_full"))


def test_a_leader_that_cannot_check_permissions_must_give_way(monkeypatch):
    monkeypatch.setattr(Engine, "can_serve", lambda _: True)
    assert_some_seed_times_out(Options(5.0, one_fault="cut", users=True))


def test_a_node_without_peers_must_listen_before_it_creates_a_cluster(monkeypatch):
    options = Options(5.0, one_fault="replace_first_disk")
    seeds = (
        n for n in range(1, 200) if Simulation(n, options).scenario.deployment.keys_from is None
    )
    seed = next(seeds)
    simulate(seed, options)
    monkeypatch.setattr(Settings, "listen_s", 0.0)
    with pytest.raises(Failed):
        simulate(seed, options)
