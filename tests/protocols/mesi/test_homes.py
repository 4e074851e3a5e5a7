"""When homes broadcast, skip read rounds and wait for earlier leases."""

from __future__ import annotations

import pytest

from coterie.protocols.checking import BAD_NAME
from coterie.protocols.mesi.cacher.cacher import SAMPLE_S
from coterie.protocols.mesi.cacher.eviction import SAMPLE_EVERY, SAMPLES_MAX
from coterie.protocols.mesi.home.home import ReadRound
from coterie.protocols.mesi.home.invalidation import RESEND_S, UNICAST_MAX
from coterie.protocols.mesi.messages import LINEARIZABLE, LineRequests, NearRequest
from coterie.protocols.mesi.timing import HOME_LEASE_S, ROUND_S
from coterie.protocols.mesi.validation import validate

from support.cache_harness import CACHE, CacheHarness


def sharing(count: int) -> CacheHarness:
    """So many readers hold the line."""
    harness = CacheHarness([f"r{number}" for number in range(count)])
    harness.set(b"1", 1)
    harness.run()
    for reader in harness.readers:
        harness.read(reader)
        harness.run()
    return harness


@pytest.mark.parametrize(
    ("count", "kind"), [(UNICAST_MAX, "grants"), (UNICAST_MAX + 1, "invalidate")]
)
def test_few_holders_are_invalidated_directly(count: int, kind: str) -> None:
    harness = sharing(count)
    harness.set(b"2", 2)
    harness.deliver()
    assert [message[0] for _, message in harness.wire] == [kind] * count
    harness.run()
    assert (99, 2) in harness.results


def test_holders_that_get_no_broadcasts_delay_only_the_first_write() -> None:
    harness = sharing(UNICAST_MAX + 1)
    harness.set(b"2", 2)
    harness.run(lose="invalidate")
    assert (99, 2) not in harness.results
    harness.tick(RESEND_S)
    harness.run()
    for reader in harness.readers:
        harness.read(reader)
        harness.run()
    harness.set(b"3", 3)
    harness.run(lose="invalidate")
    assert (99, 3) in harness.results


@pytest.mark.parametrize(("active", "kind"), [(10, "grants"), (11, "invalidate")])
def test_a_few_active_holders_do_not_wake_the_idle_ones(active: int, kind: str) -> None:
    harness = sharing(40)
    harness.tick(2 * HOME_LEASE_S)
    for reader in list(harness.readers)[:active]:
        harness.read(reader)
        harness.run()
    harness.set(b"2", 2)
    harness.deliver()
    assert [message[0] for _, message in harness.wire] == [kind] * active
    harness.run()
    assert (99, 2) in harness.results


def test_a_home_that_was_confirmed_answers_at_once_for_a_while() -> None:
    harness = CacheHarness()
    port = harness.ports[harness.term]
    harness.read("a")
    harness.deliver()
    assert port.reads, "nobody has confirmed it yet"
    harness.run()
    harness.read("b")
    harness.deliver()
    assert not port.reads
    harness.run()
    assert [reader for reader, _, _ in harness.reads] == ["a", "b"]
    harness.tick(ROUND_S)
    harness.read("c")
    harness.deliver()
    assert port.reads, "that was too long ago"


def test_the_time_counts_from_the_start_of_the_round() -> None:
    harness = CacheHarness()
    harness.read("a")
    harness.deliver()
    harness.tick(ROUND_S, wake=False)
    harness.confirm()
    assert harness.home.until <= harness.now


def test_a_late_commit_does_not_confirm_a_deposed_home() -> None:
    harness = sharing(1)
    old, term = harness.home, harness.term
    harness.set(b"x", 2, key="other")
    harness.deliver()
    command, token = old.port.proposals.pop()
    results = harness.log.apply(command, int(harness.now * 1e6))
    harness.elect()
    harness.tick(2 * HOME_LEASE_S, wake=False)
    token.done(results)  # The acknowledgement was delayed.
    assert harness.read_at_home(term) is None


def test_a_commit_does_not_renew_a_lapsed_confirmation() -> None:
    harness = sharing(1)
    harness.tick(ROUND_S, wake=False)
    harness.set(b"x", 2, key="other")
    harness.run()
    assert (99, 2) in harness.results and harness.read_at_home(harness.term) is None


def test_a_new_home_waits_for_earlier_leases() -> None:
    """Which was confirmed just before the election, and gave it to one who did not know better."""
    harness = CacheHarness(["a"])
    harness.set(b"1", 1)
    harness.read("a", "other")  # lists it
    harness.run()
    harness.reads.clear()
    harness.home.confirmed(ReadRound(harness.home, harness.now, {}, []))
    harness.elect()
    harness.now += ROUND_S - 0.001
    harness.read("a")
    harness.deliver()
    harness.deliver()
    assert harness.reads == [("a", harness.version_of(1), "E")], "the old home answered at once"
    harness.cut_off = ("a",)
    harness.set(b"2", 2)
    while (99, 2) not in harness.results:
        harness.tick(0.01, wake=False)
        harness.run(lose="line_requests")
    harness.read("a")


def test_sampling_is_rate_limited(monkeypatch) -> None:
    harness = sharing(1)
    one = harness.readers["r0"]

    def compared(samples: int = 1) -> int:
        for _ in range(samples * SAMPLE_EVERY):
            assert one.lru.hit((CACHE, "k")) is not None
        harness.turn_of(one)
        harness.run()
        return one.cacher.counts["sampled"]

    assert compared() == 0, "too few"
    assert compared(SAMPLES_MAX) == 1, "one fetch serves the samples of a key"
    assert compared(SAMPLES_MAX) == 1, "too soon"
    harness.now += SAMPLE_S
    assert compared() == 2
    harness.now += 2 * SAMPLE_S
    assert compared() == 2, "too few"
    monkeypatch.setattr("coterie.protocols.mesi.cacher.cacher.FEW_SAMPLES_S", SAMPLE_S / 2)
    assert compared() == 3, "they have waited long enough"


@pytest.mark.parametrize("name", [("c", ""), ("c", "x" * 256), ("", "k"), ("c", "a\nb")])
def test_a_near_cache_cannot_fetch_an_invalid_name(name: tuple[str, str]) -> None:
    """It would keep the name, and tell it to others."""
    good = ("c", "k", LINEARIZABLE)
    assert validate(NearRequest(LineRequests(1, 100, True, (good,)))) is None
    assert (
        validate(NearRequest(LineRequests(1, 100, True, (good, (*name, LINEARIZABLE))))) is BAD_NAME
    )
