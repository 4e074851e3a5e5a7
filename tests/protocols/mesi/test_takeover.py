"""When a new home may serve early, and what the list of holders costs."""

from __future__ import annotations

import pytest

from coterie.protocols.mesi.home.directory import IDLE_S
from coterie.protocols.mesi.home.holder_list import DEPARTURES_MAX, HOLD_S
from coterie.protocols.mesi.home.home import SWEEP_S
from coterie.protocols.mesi.home.takeover import REPEAT_S
from coterie.protocols.mesi.messages import LineRequests
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.timing import RENOUNCED_TAKEOVER_S, ROUND_S, TAKEOVER_S
from coterie.protocols.records import CLUSTER_VERSION

from support.cache_harness import OWN, CacheHarness, Reader

SOON_S = RENOUNCED_TAKEOVER_S + 0.001


def holding(*readers: str, version: int = CLUSTER_VERSION) -> CacheHarness:
    harness = CacheHarness(readers, version=version, idle=True)
    harness.set(b"old", 1)
    harness.run()
    for reader in readers:
        harness.read(reader)
        harness.run()
        assert harness.read(reader) is not None
    return harness


def fail_over(harness: CacheHarness) -> None:
    harness.elect()
    harness.depose(harness.term - 1)
    for reader in harness.readers:
        harness.believes[reader] = harness.term


def wait(harness: CacheHarness, seconds: float) -> None:
    harness.run()
    harness.tick(seconds, wake=False)
    harness.run()
    harness.check()


def test_a_home_serves_once_all_have_renounced():
    harness = holding("1", "2")
    fail_over(harness)
    wait(harness, ROUND_S)
    assert not harness.home.serving  # Its predecessor may still be confirmed.
    wait(harness, SOON_S - ROUND_S)
    assert harness.home.serving
    assert harness.read("1") is None


def test_a_silent_holder_keeps_its_lease():
    harness = holding("1", "2")
    harness.cut_off = ("2",)
    fail_over(harness)
    wait(harness, SOON_S)
    assert not harness.home.serving
    assert harness.read("2") is not None
    wait(harness, TAKEOVER_S - SOON_S + 0.001)
    assert harness.home.serving


def test_a_holder_is_asked_twice_however_late_it_answers():
    harness = holding("1", "2")
    fail_over(harness)
    harness.confirm()
    for _ in range(10):
        harness.tick(SOON_S / 2, wake=False)
    assert [to for to, _ in harness.wire] == ["1", "2", "1", "2"]
    assert not harness.home.serving
    wait(harness, 0)
    assert harness.home.serving


def test_a_holder_that_missed_the_first_request_answers_the_second():
    harness = holding("1")
    harness.cut_off = ("1",)
    fail_over(harness)
    wait(harness, SOON_S)
    harness.cut_off = ()
    wait(harness, REPEAT_S)
    assert harness.home.serving


def test_the_owner_of_a_dirty_line_keeps_its_lease():
    harness = holding("1")
    harness.set_owned("1", b"owned")
    harness.run()
    assert harness.set_owned("1", b"dirty")
    fail_over(harness)
    wait(harness, SOON_S)
    assert not harness.home.serving


def test_the_cacher_of_the_old_home_is_not_awaited():
    harness = holding(OWN)
    assert harness.log.machine.listed == {}
    fail_over(harness)
    wait(harness, SOON_S)
    assert harness.home.serving
    assert harness.read(OWN) is None


def test_a_first_lease_waits_for_the_log():
    harness = CacheHarness(("1",))
    harness.read("1")
    harness.deliver()
    harness.confirm()
    while harness.wire:
        harness.deliver()
    assert harness.read("1") is None
    harness.run()
    assert harness.read("1") is not None
    assert list(harness.log.machine.listed) == ["1"]


def test_a_newcomer_is_answered_while_the_log_is_stalled():
    harness = CacheHarness(("1",))
    harness.read("1")
    harness.deliver()
    harness.confirm()
    harness.tick(HOLD_S, wake=False)
    while harness.wire:
        harness.deliver()
    assert harness.reads == [("1", 0, "I")]
    assert not harness.readers["1"].lru.lines
    harness.read("1")
    harness.deliver()
    harness.confirm()
    while harness.wire:
        harness.deliver()
    assert len(harness.reads) == 2


def test_a_restarted_nodes_earlier_cacher_is_unlisted():
    harness = holding("node2.before")
    wait(harness, TAKEOVER_S)
    harness.readers["node2.after"] = Reader(harness, "node2.after")
    harness.read("node2.after")
    harness.run()
    assert list(harness.log.machine.listed) == ["node2.after"]


def test_a_new_home_unlists_the_cacher_of_a_dead_node():
    harness = holding("1", "node2.dead")
    harness.cut_off = ("node2.dead",)
    fail_over(harness)
    wait(harness, TAKEOVER_S + 0.001)
    assert list(harness.log.machine.listed) == ["1"]


def test_reads_of_an_idle_holder_cost_no_commit():
    harness = holding("1")
    entries = harness.log.moment.number
    for _ in range(5):
        wait(harness, 2 * SWEEP_S)
        harness.read("1")
        harness.run()
    assert harness.log.moment.number == entries


@pytest.mark.parametrize("says_goodbye", [True, False])
def test_short_lived_clients_cost_few_commits(says_goodbye):
    harness = holding("1")
    for number in range(2, 402):
        if number == 102:
            entries = harness.log.moment.number
        name = str(number)
        harness.readers[name] = Reader(harness, name)
        harness.read(name)
        harness.run()
        if says_goodbye:
            harness.send("home1", ("line_requests", name, LineRequests(99, 0)))
        harness.cut_off += (name,)
        del harness.readers[name]
        wait(harness, 0.1)
    assert harness.log.moment.number == entries
    assert harness.log.machine.listed is None

    for _ in range(4):
        wait(harness, SWEEP_S)
    assert list(harness.log.machine.listed) == ["1"]


def test_a_few_departures_leave_the_list_closed():
    harness = holding(*map(str, range(1, DEPARTURES_MAX + 2)))
    harness.cut_off = tuple(harness.readers)[1:]
    wait(harness, SWEEP_S)
    assert list(harness.log.machine.listed) == ["1"]


def test_a_long_idle_holder_is_forgotten():
    harness = holding("1")
    wait(harness, IDLE_S + SWEEP_S)
    wait(harness, SWEEP_S)
    assert harness.log.machine.listed == {}
    assert harness.home.deadline() is None


def test_too_many_holders_open_the_list(monkeypatch):
    monkeypatch.setattr("coterie.protocols.mesi.home.holder_list.LISTED_MAX", 2)
    harness = holding("1", "2", "3")
    assert harness.log.machine.listed is None
    fail_over(harness)
    wait(harness, SOON_S)
    assert not harness.home.serving


@pytest.mark.parametrize("listed", [None, {}, {"1": None, "node2.x": None}])
def test_a_snapshot_has_the_list(listed):
    machine, copy = CacheMachine(), CacheMachine()
    machine.listed = listed
    for chunk in machine.snapshot():
        copy.restore(chunk)
    assert copy.listed == listed
    copy.on_new_cluster()
    assert copy.listed is None
