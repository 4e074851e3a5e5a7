"""Simulations in which message bodies go through damaged and replaced disks."""

from itertools import count, islice

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Failed, Simulation
from coterie.protocols.bodies.store import Bodies
from coterie.protocols.replica.body_files import BodyFile

pytestmark = pytest.mark.slow


def runs_with_bodies(faults):
    """Runs that seal every message that waits, and have no cache."""
    for seed in count(1):
        sim = Simulation(seed, Options(groups=2, faults=faults))
        scenario = sim.scenario
        in_memory = scenario.queue_storage.resident_bytes or scenario.queue_storage.cache_bytes
        if scenario.queues and not in_memory and not scenario.caches.enabled:
            yield sim


def with_rotting_leader(sim):
    """Keep changing the bodies in the files of the partition's first leader."""
    victims = []

    def rot():
        victims.extend(node for node in sim.nodes.values() if node.leads(1))
        for node in victims[:1]:
            disk = node.storage.snapshot_disk
            disk.ever_damaged = True
            for name, file in disk._files.items():
                if name.endswith(".bodies"):
                    file.cache[:] = file.cache.replace(b"m", b"x")
        if sim.scheduler.now < sim.scenario.options.seconds:
            sim.scheduler.at(sim.scheduler.now + 0.25, rot)

    sim.scheduler.at(1.0, rot)
    return sim


def test_damaged_bodies_are_repaired_and_never_delivered():
    runs = islice(map(with_rotting_leader, runs_with_bodies("slow_disk")), 2)
    assert any(["body_repair" in sim.run().paths for sim in runs])  # noqa: C419 (run them all)


@pytest.mark.parametrize("fault", ["bit_flip", "replace_disk"])
def test_packed_records_go_through_disk_faults(fault):
    runs = islice(runs_with_bodies(fault), 5)
    assert any({"packed_record", "sealed_note"} <= set(sim.run().paths) for sim in runs)


def test_a_damaged_body_is_delivered_without_checksums(monkeypatch):
    monkeypatch.setattr(BodyFile, "is_intact", lambda *_: True)
    with pytest.raises(Failed, match=r"x\d+"):
        for sim in islice(map(with_rotting_leader, runs_with_bodies("slow_disk")), 10):
            sim.run()


def test_a_new_disk_lacks_bodies_unless_they_follow_the_snapshot(monkeypatch):
    monkeypatch.setattr(Bodies, "_find_missing", lambda *_: None)
    with pytest.raises(Failed, match="lacks body file"):
        for sim in islice(runs_with_bodies("replace_disk"), 30):
            sim.run()
