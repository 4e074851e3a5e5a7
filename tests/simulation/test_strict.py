"""Strict runs pass, and fail when something worse than a routine event happens."""

import itertools

import pytest

from coterie.bench.verification.simulation.faults.routine import Routine
from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Failed, Simulation, simulate
from coterie.protocols.queue.messages import QueueSettings

pytestmark = pytest.mark.slow

STRICT = Options(groups=2, strict=True)


@pytest.fixture
def uneventful(monkeypatch):
    """Make a run without routine events, from the first seed whose scenario is wanted."""
    monkeypatch.setattr(Routine, "_step", lambda self: None)

    def make(wanted):
        seed = next(seed for seed in itertools.count(1) if wanted(Scenario(seed, STRICT)))
        return Simulation(seed, STRICT)

    return make


@pytest.mark.parametrize(
    "options",
    [Options(strict=True), Options(nodes=5, strict=True, one_dead=True)],
    ids=["routine", "one dead"],
)
def test_clients_notice_nothing(options):
    faults = simulate(50, options).faults
    assert faults.pop("crash", 0) == options.one_dead
    assert faults


def test_an_error_fails_the_run(uneventful):
    sim = uneventful(lambda scenario: not scenario.caches.enabled)
    for node in sim.nodes.values():
        sim.scheduler.at(4, node.crash)
    with pytest.raises(Failed, match=r"strict: \w+ gets"):
        sim.run()


def test_a_volatile_miss_fails_the_run(uneventful):
    sim = uneventful(
        lambda scenario: [mode.name for mode in scenario.caches.modes] == ["users", "pages"]
    )
    sim.checkers.strict.on_error = lambda *_: None  # a write would fail it first
    sim.scheduler.at(5, lambda: next(n for n in sim.nodes.values() if n.leads(1)).crash())
    with pytest.raises(Failed, match=r"strict: \w+ misses"):
        sim.run()


def test_a_lost_write_back_fails_the_run(uneventful):
    sim = uneventful(
        lambda scenario: [mode.name for mode in scenario.caches.modes] == ["users", "scratch"]
    )

    def crash_after_a_local_write():
        if "local_write" in sim.checkers.reached:
            next(node for node in sim.nodes.values() if node.leads(1)).crash()
        else:
            sim.scheduler.at(sim.scheduler.now + 0.0001, crash_after_a_local_write)

    sim.checkers.strict.on_error = lambda *_: None
    sim.checkers.caches["scratch"].note_miss = lambda *_: None
    sim.scheduler.at(4, sim.checkers.reached.clear)
    sim.scheduler.at(4, crash_after_a_local_write)
    with pytest.raises(Failed, match=r"strict: \w+ gets DirtyLost"):
        sim.run()


def test_a_redelivery_fails_the_run(uneventful):
    sim = uneventful(lambda scenario: scenario.queues)
    for name in sim.scenario.queues:
        sim.scenario.queues[name] = QueueSettings(visibility_us=100_000)
    sim.checkers.strict.on_error = lambda *_: None  # a late ack would fail it first
    with pytest.raises(Failed, match="is redelivered"):
        sim.run()
