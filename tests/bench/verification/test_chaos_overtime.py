"""How a chaos run ends: its overtime, and an interrupt. The faults and the cluster are fakes."""

import signal
import threading
from collections import Counter
from types import SimpleNamespace

import pytest

from coterie.bench.verification.chaos import nemesis, run
from coterie.bench.verification.chaos.faults import KINDS
from coterie.bench.verification.chaos.mix import Mix
from coterie.bench.verification.chaos.nemesis import Nemesis, decks

DEADLINE_S = 20.0


@pytest.fixture
def testbed(monkeypatch):
    monkeypatch.setattr(nemesis, "QUIET_S", (0.001, 0.002))
    return SimpleNamespace(
        cluster=SimpleNamespace(old=[]), counts=Counter(), events={}, upgrade_step_s=50.0
    )


@pytest.fixture
def fake(monkeypatch):
    def fake(kind, fault):
        monkeypatch.setitem(KINDS, kind, KINDS[kind]._replace(fault=fault))

    return fake


def instant(testbed, source):
    yield 0.0


def never(testbed, source):
    yield from ()


def upgrade(testbed, source):
    if testbed.cluster.old and not testbed.upgrade_step_s:
        testbed.cluster.old.pop()
        yield 0.0


@pytest.fixture
def play(testbed, tmp_path, monkeypatch):
    """Play a run whose regular round takes all its time and injects nothing. Return the report."""
    sandbox = SimpleNamespace(missing="", disks=True, network=None, close=lambda: None)
    monkeypatch.setattr(run, "Sandbox", lambda *_: sandbox)
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(run, "time", clock)

    class Run(run.Run):
        def _set_up(self, stack):
            return testbed

        def _keep(self, testbed):
            return tmp_path

        def _round(self, testbed, seconds, owed=()):
            self.report.rounds += 1
            assert self.report.rounds <= 2
            clock.now += 600.0
            if owed:
                Nemesis(testbed, self._decks, "1", owed).inject(seconds)
            self._count(testbed)

    def play(minutes, *faults):
        options = run.Options(
            minutes=minutes, nodes=3, seed=1, workloads=(), faults=faults, round_s=40.0,
            directory=None, failures=tmp_path, mix=Mix(),
        )  # fmt: skip
        return Run(options, print).go()

    return play


@pytest.mark.parametrize(
    ("minutes", "old", "rounds", "faults"),
    [
        (5, [0, 1, 2], 2, {"upgrade": 3, "power-loss": 1}),
        (5, [], 2, {"power-loss": 1}),
        (4, [2], 2, {"upgrade": 1}),
        (4, [], 1, {}),
    ],
)
def test_one_more_round_injects_what_is_owed(testbed, fake, play, minutes, old, rounds, faults):
    testbed.cluster.old = list(old)
    fake("upgrade", upgrade)
    for kind in ("power-loss", "kill", "replace-disks"):
        fake(kind, instant)
    report = play(minutes, "upgrade", "power-loss", "kill", "replace-disks")
    assert (report.result, report.rounds, report.faults) == ("linearizable", rounds, faults)


@pytest.mark.parametrize("missing", ["upgrade", "power-loss"])
def test_a_run_fails_if_overtime_leaves_a_fault_owed(testbed, fake, play, missing):
    testbed.cluster.old = [0]
    fake("upgrade", upgrade)
    fake("power-loss", instant)
    fake(missing, never)
    report = play(5, "upgrade", "power-loss")
    assert report.result == "broken"
    assert report.reason == f"not injected within 120 s of overtime: {missing}"


def test_overtime_has_a_time_limit(testbed, fake, play, monkeypatch):
    def slow_upgrade(testbed, source):
        testbed.cluster.old.pop()
        yield DEADLINE_S

    monkeypatch.setattr(run, "OWED_FAULT_S", 0.05)
    testbed.cluster.old = [0, 1]
    fake("upgrade", slow_upgrade)
    assert "not injected within 0.1 s of overtime: upgrade" in play(1, "upgrade").reason


def test_the_network_fails_in_overtime_too(testbed, fake):
    is_cut = threading.Event()

    def cut(testbed, source):
        is_cut.set()
        yield DEADLINE_S

    def power_loss(testbed, source):
        if is_cut.wait(DEADLINE_S):
            yield 0.0

    fake("cut", cut)
    fake("power-loss", power_loss)
    Nemesis(testbed, decks(["cut"], 1), "1", ["power-loss"]).inject(DEADLINE_S)
    assert testbed.counts == {"cut": 1, "power-loss": 1}


def test_an_interrupt_neither_waits_for_a_fault_nor_lets_it_go_on(testbed, fake):
    released = threading.Event()
    steps = []

    def slow(testbed, source):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        released.wait(DEADLINE_S)
        steps.append("first")
        yield 0.0
        steps.append("second")

    fake("members", slow)
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            Nemesis(testbed, decks(["members"], 1), "1").inject(DEADLINE_S)
    finally:
        signal.signal(signal.SIGUSR1, before)
    (lane,) = [thread for thread in threading.enumerate() if thread.name == "chaos-members"]
    assert lane.daemon and steps == []
    released.set()
    lane.join()
    assert steps == ["first"]
