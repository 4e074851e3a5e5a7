"""Leases that expire while nobody reads, and their renewal."""

import math

import pytest

from coterie.protocols.mesi import renewals
from coterie.protocols.mesi.cacher.cacher import REVALIDATE_S, Cacher
from coterie.protocols.mesi.cacher.renewal import RENEW_S
from coterie.protocols.mesi.cacher.response_times import MEMORY_S
from coterie.protocols.mesi.home import directory
from coterie.protocols.mesi.home.home import SWEEP_S
from coterie.protocols.mesi.messages import (
    LINEARIZABLE,
    Fill,
    LeasesRenewed,
    LineGrants,
    LineRequests,
    Set,
)
from coterie.protocols.mesi.timing import HOME_LEASE_S, LEASE_S, ROUND_S

from support.cache_harness import CACHE, CacheHarness

KEYS = "klm"


def warm(readers=("a",), **options):
    harness = CacheHarness(readers, idle=True, **options)
    for sequence, key in enumerate(KEYS):
        harness.set(b"old", sequence, key)
        harness.run()
        for reader in readers:
            harness.read(reader, key)
            harness.run()
    return harness


def lapsed(readers=("a",), **options):
    harness = warm(readers, **options)
    for _ in range(10):
        harness.tick(0.2)
        assert not harness.wire, "an unread cache sends nothing"
        harness.run()
    assert harness.readers[readers[0]].cacher.deadline() is None
    return harness


def round_trip(harness):
    """Deliver the one request in flight and its response."""
    assert len(harness.wire) == 1
    harness.deliver()
    harness.confirm()
    harness.deliver()


def write(harness, sequence, key="k"):
    harness.set(b"new", sequence, key)
    harness.deliver(-1)
    harness.commit()
    assert (99, sequence) in harness.results, "it waits for no holder without a lease"


def test_one_round_trip_revalidates_all_lines():
    harness = lapsed()
    fetches = harness.home.counts["fetches"]
    harness.reads.clear()
    assert [harness.read("a", key) for key in "kl"] == [None, None]
    round_trip(harness)
    assert len(harness.reads) == 2 and harness.read("a", "m").value == b"old"
    assert not harness.wire and harness.home.counts["fetches"] == fetches


def test_a_late_renewal_serves_only_the_readers_that_preceded_it():
    harness = lapsed()
    harness.reads.clear()
    harness.read("a")
    harness.deliver()
    harness.confirm()
    harness.tick(2.0, wake=False)
    write(harness, 10)
    harness.read("a")
    harness.deliver()
    assert [version for _, version, _ in harness.reads] == [harness.results[99, 0].version]
    harness.run()
    assert harness.reads[-1][1] == harness.results[99, 10].version


@pytest.mark.parametrize(("late_s", "rounds"), [(0.15, 0), (0.25, 1)])
def test_a_lease_ends_within_what_a_read_round_covers(late_s, rounds):
    harness = lapsed(("a", "b"))
    harness.read("b")
    harness.run()
    harness.tick(ROUND_S + late_s)
    harness.read("a")
    harness.deliver()
    assert len(harness.home.port.reads) == rounds
    harness.run()
    assert harness.now < harness.readers["a"].cacher.leases[1].until <= harness.home.until + LEASE_S


def test_a_holder_whose_lease_ends_during_a_write_keeps_its_other_lines():
    harness = warm()
    harness.tick(HOME_LEASE_S - 0.01)
    harness.set(b"new", 10)
    harness.run(lose="grants")
    harness.tick(0.02)
    assert (99, 10) in harness.results and not harness.home.invalidations.counts["lease_waits"]
    harness.read("a", "l")
    harness.run()
    assert harness.read("a", "m").value == b"old" and harness.read("a", "k") is None


def test_a_renewal_drops_only_the_lines_that_changed():
    harness = lapsed()
    write(harness, 10)
    harness.read("a", "l")
    round_trip(harness)
    assert harness.read("a", "m").value == b"old" and harness.read("a", "k") is None
    harness.run()
    assert harness.read("a", "k").value == b"new"
    assert not harness.home.directory.holders["a"].missed


def test_missed_invalidations_are_applied_before_the_lease_is_valid(monkeypatch):
    harness = lapsed()
    write(harness, 10)
    lru, hits = harness.readers["a"].lru, []
    drop = lru.drop
    monkeypatch.setattr(lru, "drop", lambda *a: (hits.append(lru.hit(a[0])), drop(*a)))
    harness.read("a", "l")
    round_trip(harness)
    assert hits == [None], "what another thread would have read"


def test_missed_invalidations_outlast_a_lost_response():
    harness = lapsed()
    write(harness, 10)
    harness.read("a", "l")
    harness.run(lose="renewed")
    harness.tick(REVALIDATE_S)
    harness.run()
    assert harness.reads[-1][1] > 0, "the reader fell back on a fetch"
    assert harness.read("a", "k") is None


def test_a_busy_process_does_not_count_the_time_before_it_sent_a_renewal():
    harness = lapsed()
    cacher = harness.readers["a"].cacher
    cacher.read((CACHE, "l"), "reader", harness.now)
    late = harness.now + 2 * REVALIDATE_S
    cacher.on_deadline(late)
    assert not any(request.fetches for _, request in cacher.flush(late))
    assert len(cacher.take_renewals(late)) == 1
    cacher.on_deadline(late + REVALIDATE_S)
    assert any(request.fetches for _, request in cacher.flush(late + REVALIDATE_S))


def test_an_older_client_gets_no_lease_before_it_has_dropped_what_it_missed():
    harness = lapsed(by_node=False)
    write(harness, 10)
    harness.read("a", "l")
    harness.deliver()
    harness.confirm()
    grants = harness.wire[0][1][1]
    assert not grants.leased and [row[1] for row in grants.owed] == ["k"]


@pytest.mark.parametrize("by_node", [False, True])
def test_a_key_that_changes_between_all_reads_does_not_prevent_a_lease(by_node):
    harness = lapsed(by_node=by_node)
    for sequence in range(10, 13):
        harness.set(b"new", sequence)
        harness.run()
        harness.readers["a"].lru.drop((CACHE, "k"), "capacity")
        for key in "kx":
            harness.read("a", key)
        harness.run()
        harness.tick(0.05)
    assert harness.read("a", "x") is not None


def test_a_client_that_only_writes_owns_lines_again_after_a_missed_invalidation():
    harness = lapsed(("1",))
    write(harness, 10, "l")
    for _ in range(2):
        assert not harness.set_owned("1", b"owned")
        harness.run()
    assert harness.set_owned("1", b"local")
    assert harness.read("1", "l") is None


def test_an_earlier_acknowledgement_does_not_settle_a_missed_invalidation():
    harness = lapsed()
    write(harness, 10)
    holder = harness.home.directory.holders["a"]
    ack = (CACHE, "k", holder.missed[CACHE, "k"][1])
    harness.home.on_line_requests("a", "a", LineRequests(holder.newest, 100, acks=(ack,)))
    assert holder.missed


def test_a_clear_reaches_an_idle_holder():
    harness = lapsed()
    harness.clear(10)
    harness.run()
    harness.read("a")
    harness.run()
    assert harness.reads[-1][1] == 0 and harness.read("a", "l") is None


def test_an_idle_writer_keeps_its_line():
    harness = lapsed(("1",))
    harness.write_near("1", Set(CACHE, "k", b"new"), 10)
    harness.run()
    assert [harness.read("1", key).value for key in "kl"] == [b"new", b"old"]


@pytest.mark.parametrize("period_s", [0.1, 0.6])
def test_a_cache_that_is_read_keeps_its_lease(period_s):
    harness = warm()
    for _ in range(10):
        for _ in range(round(period_s / 0.05)):
            harness.tick(0.05)
            harness.run()
        assert harness.read("a") is not None


def test_a_write_back_in_flight_keeps_its_lease():
    harness = CacheHarness(("1",), idle=True)
    harness.set_owned("1", b"owned")
    harness.run()
    assert harness.set_owned("1", b"dirty")
    for _ in range(10):
        harness.tick(0.2)
        harness.run(lose="request")
    assert harness.home.directory.live_owner((CACHE, "k"), harness.now)


def test_lines_do_not_outlast_a_loss_of_the_external_store():
    harness = lapsed(external=True)
    harness.store.flush()
    harness.known.clear()
    for _ in range(15):
        harness.tick(0.2)
        harness.run()
    harness.read("a")
    harness.run()
    assert harness.reads[-1][1] == 0


def test_idle_sessions_are_bounded_in_time():
    harness = lapsed(("a", "b"))
    harness.read("b")
    harness.run()
    harness.tick(SWEEP_S)
    assert list(harness.home.directory.holders) == ["a", "b"]
    harness.tick(directory.IDLE_S)
    assert not harness.home.directory.holders and not harness.home.directory.held
    harness.read("a")
    harness.run()
    assert harness.read("a").value == b"old" and harness.read("a", "l") is None


@pytest.mark.parametrize("bounded", [directory, renewals])
def test_missed_invalidations_are_bounded(bounded, monkeypatch):
    monkeypatch.setattr(bounded, "MISSED_MAX", 1)
    harness = lapsed()
    write(harness, 10, "k")
    write(harness, 11, "l")
    harness.read("a", "l")
    harness.deliver()
    harness.confirm()
    assert harness.wire[0][1][1].refused
    harness.run()
    assert harness.reads[-1][1] == harness.results[99, 11].version


class Spread:
    """A cacher with one line in each of 96 groups, which three nodes lead."""

    def __init__(self):
        self.now = 0.0
        self.cacher = Cacher(
            "a", lambda: self.now, lambda name: int(name[1]), node_of=lambda group: f"n{group % 3}"
        )
        self.lru = self.cacher.open_lru()
        for group in range(1, 97):
            self.cacher.read((CACHE, str(group)), None, self.now)
        for group, sent in self.cacher.flush(self.now):
            fill = Fill(CACHE, str(group), LINEARIZABLE, sent.number, 1, 1, b"v")
            self.cacher.granted(group, LineGrants(1, 1, sent.number, (fill,)))

    def turn(self, now):
        self.now = now
        return self.cacher.flush(now), dict(self.cacher.take_renewals(now))


def test_one_message_per_node_renews_all_leases():
    spread = Spread()
    assert spread.lru.hit((CACHE, "1"))
    assert spread.turn(RENEW_S) == ([], {})
    by_group, by_node = spread.turn(2 * RENEW_S)
    assert not by_group and [len(one.groups) for one in by_node.values()] == [32] * 3


def test_an_expired_line_is_revalidated_only_at_its_node():
    spread = Spread()
    spread.turn(5.0)
    spread.cacher.read((CACHE, "4"), None, 5.0)
    by_group, by_node = spread.turn(5.0)
    assert not by_group and list(by_node) == ["n1"]


def test_leases_that_a_node_does_not_renew_are_requested_from_their_groups():
    spread = Spread()
    spread.lru.hit((CACHE, "1"))
    spread.turn(RENEW_S)
    spread.lru.hit((CACHE, "1"))
    _, by_node = spread.turn(2 * RENEW_S)
    for node in "n0", "n1":
        number, groups = by_node[node].number, by_node[node].groups
        leases = tuple((group, 1, 1, ()) for group in groups if group != 1)
        spread.cacher.renewed(LeasesRenewed(number, leases, (1,) if node == "n1" else ()))
    assert [group for group, _ in spread.turn(2 * RENEW_S)[0]] == [1]
    for lease in spread.cacher.leases.values():
        lease.until += 0.1  # so that the unanswered ones last until the next check
    by_group, by_node = spread.turn(3 * RENEW_S)
    assert {group for group, _ in by_group} == {1, *range(2, 97, 3)}
    assert set(by_node) == {"n0", "n1"}


def read_at(times):
    """Return whether each read was a hit, and the times of the renewals at the line's node."""
    spread, name = Spread(), (CACHE, "3")
    due, hits, renewed_at = list(times), [], []
    while due or spread.cacher.deadline():
        spread.now = now = min([*due[:1], spread.cacher.deadline() or math.inf])
        if due and now == due[0]:
            del due[0]
            hits.append(spread.lru.hit(name) is not None)
            if not hits[-1]:
                spread.cacher.read(name, None, now)
        spread.cacher.on_deadline(now)
        for node, sent in spread.turn(now)[1].items():
            leases = tuple((group, 1, 1, ()) for group in sent.groups)
            spread.cacher.renewed(LeasesRenewed(sent.number, leases))
            renewed_at += [now] * (node == "n0")
    return hits, renewed_at


@pytest.mark.slow
@pytest.mark.parametrize("period_s", [0.3, 0.5, 0.7, 0.9, 1.02])
def test_a_reader_that_sleeps_for_up_to_a_second_between_reads_hits(period_s):
    for phase in range(20):
        hits, renewed_at = read_at(10.02 + phase / 20 + n * period_s for n in range(12))
        assert all(hits[3:]) and len(renewed_at) <= len(hits) + 2


def test_clients_that_read_each_second_hit_and_renew_at_the_same_instants():
    instants = set()
    for phase in range(20):
        hits, renewed_at = read_at(10.02 + phase / 20 + n * 1.001 for n in range(8))
        assert all(hits[3:]) and len(renewed_at) <= len(hits) + 2
        instants.update(at for at in renewed_at if 14 <= at < 17)
    assert len(instants) == 9


@pytest.mark.parametrize("period_s", [1.45, 1.67, 2.0])
def test_an_occasional_reader_renews_once_per_read(period_s):
    for start in (10.02 + phase / 15 for phase in range(5)):
        hits, renewed_at = read_at([start - 1.01, *(start + n * period_s for n in range(8))])
        assert not hits[-1] and len(renewed_at) == len(hits) + 1


def slow_exchange(harness, seconds):
    """Let the requests in flight take this long. Return how many were sent meanwhile."""
    before = len(harness.wire)
    for _ in range(round(seconds / 0.05)):
        harness.tick(0.05)
    return len(harness.wire) - before


def after_a_slow_response():
    harness = lapsed()
    harness.read("a", "x")
    harness.tick(0.8, wake=False)
    round_trip(harness)
    harness.tick(HOME_LEASE_S, wake=False)
    harness.run()
    return harness


@pytest.mark.parametrize("key", ["k", "y"], ids=["revalidation", "fetch"])
def test_a_home_that_is_slow_gets_each_request_once(key):
    harness = after_a_slow_response()
    assert harness.read("a", key) is None
    assert slow_exchange(harness, 0.8) == 0
    assert slow_exchange(harness, 1.2) > 0, "a lost request is still repeated"


@pytest.mark.parametrize("key", ["k", "y"], ids=["revalidation", "fetch"])
def test_retries_are_quick_again_after_an_idle_period(key):
    """The home may have been replaced meanwhile, which only a fetch finds out."""
    harness = after_a_slow_response()
    harness.tick(MEMORY_S, wake=False)
    assert harness.read("a", key) is None
    assert slow_exchange(harness, REVALIDATE_S + 0.05) > 0


def test_retries_are_quick_again_after_quick_responses():
    harness = after_a_slow_response()
    for key in "pqrst":
        harness.read("a", key)
        harness.run()
    harness.read("a", "y")
    assert slow_exchange(harness, 0.15) == 1
