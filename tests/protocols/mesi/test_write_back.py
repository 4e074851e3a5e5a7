"""Ownership, recall and write-back, one message at a time."""

import pytest

from coterie.protocols.mesi.cacher import dirty
from coterie.protocols.mesi.home.directory import LINGER_S
from coterie.protocols.mesi.home.home import SWEEP_S
from coterie.protocols.mesi.messages import Clear, Delete, Increment, Owned, WriteBack
from coterie.protocols.mesi.timing import HOME_LEASE_S, TAKEOVER_S

from support.cache_harness import CACHE, CacheHarness

NAME = (CACHE, "k")


@pytest.fixture(params=[False, True], ids=["embedded", "external"])
def harness(request):
    """Reader "1" has written 5 over the stored 1."""
    harness = CacheHarness(("1", "2"), external=request.param)
    harness.set_owned("1", b"1")
    harness.run()
    assert harness.set_owned("1", b"5")
    assert not harness.wire
    return harness


@pytest.fixture(params=[False, True], ids=["lease ended", "session ended"])
def stall(harness, request):
    harness.tick(HOME_LEASE_S, wake=False)
    if request.param:
        harness.home.directory.end_expired(harness.now)
    harness.tick(SWEEP_S, wake=False)
    harness.run()


def value(harness):
    harness.read("2")
    harness.run()
    harness.check()
    return harness.read("2").value


def last_result(harness):
    return harness.results[max(key for key in harness.results if key[0] == 1)]


def test_the_timer_writes_back_and_keeps_ownership(harness):
    assert harness.readers["1"].cacher.deadline() <= harness.now + 0.1
    harness.tick(0.1)
    harness.run()
    assert type(last_result(harness)) is Owned
    assert harness.set_owned("1", b"6")
    assert value(harness) == b"6"


def test_a_bounded_read_recalls_the_line(harness):
    harness.read("2", bounded=True)
    harness.run()
    assert harness.read("2", bounded=True).value == b"5"


def test_a_new_home_takes_the_write_back_before_earlier_requests(harness):
    harness.elect()
    harness.depose(1)
    harness.request(Increment(CACHE, "k"), 1)
    harness.learn("1")
    harness.learn("2")
    for seconds in (0.1, TAKEOVER_S):
        harness.tick(seconds)
        harness.run()
    assert value(harness) == b"6"


def test_a_late_write_back_does_not_overwrite_at_a_new_home(harness):
    harness.elect()
    harness.depose(1)
    harness.learn("2")
    harness.set(b"newer", 1)
    harness.tick(TAKEOVER_S, wake=False)
    harness.run()
    harness.wake("1")
    harness.run()
    assert not last_result(harness).done
    assert value(harness) == b"newer"


def test_a_read_after_the_lease_loses_the_write(harness, stall):
    assert value(harness) == b"1"
    harness.wake("1")
    harness.run()
    assert not last_result(harness).done
    assert value(harness) == b"1"


@pytest.mark.parametrize("pause_s", [0, HOME_LEASE_S])
def test_a_retry_after_a_lost_response_succeeds(harness, pause_s):
    harness.tick(0.1)
    harness.run(lose="written")
    harness.tick(pause_s, wake=False)
    harness.read("2")
    harness.run()
    client, sequence = max(harness.pending)
    harness.retry(sequence, client)
    harness.run()
    assert getattr(harness.results[client, sequence], "done", True)
    assert value(harness) == b"5"


def test_no_local_write_when_the_write_back_is_overdue_or_has_begun(harness):
    line = harness.readers["1"].lru.lines[NAME]
    assert not line.write(b"6", 0, harness.now + 0.1)
    harness.write_back("1")
    assert not line.write(b"6", 0, harness.now)
    assert value(harness) == b"5"


def test_no_local_write_near_the_end_of_the_lease(harness):
    harness.write_back("1")
    harness.run()
    harness.tick(0.6, wake=False)
    assert not harness.set_owned("1", b"6")


@pytest.mark.parametrize("limit", ["DIRTY_MAX", "DIRTY_BYTES_MAX"])
def test_dirty_lines_are_bounded(harness, monkeypatch, limit):
    monkeypatch.setattr(dirty, limit, 1)
    assert not harness.readers["1"].lru.lines[NAME].write(b"longer", 0, harness.now)


def test_a_read_waits_for_a_delayed_write_back(harness):
    harness.read("2")
    harness.run(lose="request")
    assert harness.read("2") is None
    client, sequence = max(harness.pending)
    harness.retry(sequence, client)
    harness.run()
    assert value(harness) == b"5"


def test_a_stall_without_a_conflict_loses_nothing(harness, stall):
    harness.wake("1")
    harness.run()
    assert value(harness) == b"5"


def test_a_copy_of_the_owners_earlier_write_is_no_conflict(harness, stall):
    client, sequence = max(harness.pending)
    harness.retry(sequence, client)
    harness.wake("1")
    harness.run()
    assert value(harness) == b"5"


def test_a_late_write_back_can_be_retried(harness, stall):
    harness.wake("1")
    harness.deliver()
    while not harness.home.port.proposals:
        harness.execute()
    harness.refuse_proposals()
    client, sequence = max(harness.pending)
    harness.retry(sequence, client)
    harness.run()
    assert value(harness) == b"5"


@pytest.mark.parametrize("deletion", [Delete(*NAME), Clear(CACHE)])
def test_a_late_write_back_undoes_no_deletion(harness, stall, deletion):
    harness.request(deletion, 1)
    harness.run()
    harness.wake("1")
    harness.run()
    assert not last_result(harness).done and not value(harness)


def test_a_late_write_back_revives_no_expired_key():
    harness = CacheHarness(("1", "2"))
    harness.write_near("1", WriteBack(*NAME, b"1", 2_000_000, 0, 100), 1)
    harness.run()
    assert harness.set_owned("1", b"5")
    harness.tick(3.0, wake=False)
    harness.run()
    harness.wake("1")
    harness.run()
    assert not last_result(harness).done


def test_a_handover_is_no_conflict():
    harness = CacheHarness(("1", "2"), handovers=True)
    harness.set_owned("1", b"1")
    harness.run()
    assert harness.set_owned("1", b"5")
    harness.hand_over()
    harness.run(lose="grants")
    harness.tick(1.3, wake=False)
    harness.fail_transfer()
    harness.wake("1")
    harness.run()
    assert value(harness) == b"5"


def test_an_owner_that_never_returns_is_forgotten(harness, stall):
    harness.home.directory.end_expired(harness.now)
    assert harness.home.deadline() is not None
    harness.tick(LINGER_S, wake=False)
    assert not harness.home.directory.owners and not harness.home.directory.held
