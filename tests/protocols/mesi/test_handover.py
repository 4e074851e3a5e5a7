"""Planned moves of a home, complete and cut short."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi.handover import incoming, manager, outgoing, values
from coterie.protocols.mesi.messages import (
    HOME_CHANGED,
    VALUES_LOST,
    Configure,
    DecideSettings,
    Delete,
    HandoverAck,
    HandoverDone,
    Increment,
    LineRequests,
    Set,
    Settings,
)
from coterie.protocols.mesi.timing import HOME_LEASE_S, TAKEOVER_S

from support.cache_harness import CACHE, GROUP, CacheHarness

KEYS = "klmn"


@pytest.fixture
def harness(monkeypatch):
    """Volatile values that take two chunks, last used in the order n, k, l, m. "a" holds k."""
    monkeypatch.setattr(values, "CHUNK_ROWS", 2)
    harness = CacheHarness(("a", "1"), volatile=True, handovers=True)
    for sequence, key in enumerate(KEYS):
        harness.set(b"old", sequence, key)
    harness.run()
    harness.read("a")
    harness.run()
    for key in "lm":
        assert harness.read_at_home(harness.term, key)
    return harness


def node(harness):
    return harness.ports[harness.term].handovers


def move(harness, **options):
    harness.elect()
    harness.depose(harness.term - 1)
    for reader in harness.readers:
        harness.learn(reader)
    harness.run(**options)
    harness.check()


def wait(harness, seconds):
    for _ in range(round(seconds / 0.05)):
        harness.tick(0.05)
        harness.run()
        harness.check()


def stored(harness):
    assert harness.home.serving
    rows = {key: harness.home.backend.peek((CACHE, key)) for key in KEYS}
    return {key: row.value for key, row in rows.items() if row is not None}


def copy_one_chunk(harness):
    """The successor has l and m, and hears no more."""
    harness.hand_over()
    for _ in range(3):
        harness.deliver()
    harness.cut_off = ("home2",)
    harness.run()


def test_the_new_home_serves_all_values_at_once(harness):
    began, version = harness.now, harness.read("a").version
    harness.hand_over()
    harness.run()
    assert node(harness).transferring and harness.read("a") is None
    move(harness)
    assert harness.now == began and stored(harness) == dict.fromkeys(KEYS, b"old")
    assert harness.reads[-1][:2] == ("a", version)
    assert harness.home.backend.latest_version(CACHE) >= harness.results[99, 3].version
    harness.set(b"new", 10)
    harness.run()
    assert harness.results[99, 10].version > harness.results[99, 3].version


def eviction_order(harness, cache=CACHE):
    return "".join(harness.home.backend.volatile.machine.tables[cache].rows)


def test_the_new_home_evicts_in_the_same_order(harness):
    harness.hand_over()
    harness.run()
    move(harness)
    assert eviction_order(harness) == "nklm"


def test_a_value_written_before_its_turn_in_the_copy_is_evicted_last(harness):
    harness.hand_over()
    harness.set(b"new", 10, "n")
    harness.run()
    move(harness)
    assert eviction_order(harness) == "klmn" and stored(harness)["n"] == b"new"


def test_a_copy_that_is_cut_short_has_the_hottest_values_of_each_cache(harness):
    harness.log.machine.apply(harness.log.moment, Configure("pages", False, 0, 1))
    for sequence, key in enumerate("xyz", 10):
        harness.request(Set("pages", key, b"v"), sequence)
    harness.run()
    copy_one_chunk(harness)
    wait(harness, values.SILENCE_S + 0.1)
    harness.cut_off = ()
    move(harness)
    assert (eviction_order(harness), eviction_order(harness, "pages")) == ("m", "z")


def test_a_value_that_changes_while_its_first_copy_is_unacknowledged_is_a_miss(harness):
    harness.hand_over()
    for _ in range(3):
        harness.deliver()
    harness.drop()
    harness.cut_off = ("home2",)
    harness.set(b"new", 10, "m")
    harness.run()
    harness.cut_off = ()
    move(harness)
    wait(harness, HOME_LEASE_S + 0.05)
    assert stored(harness) == {"l": b"old"}


def test_writes_during_the_copy_follow(harness):
    copy_one_chunk(harness)
    harness.set(b"new", 10, "m")
    harness.request(Delete(CACHE, "l"), 11)
    harness.run()
    harness.cut_off = ()
    wait(harness, 0.2)
    move(harness)
    assert stored(harness) == {"k": b"old", "m": b"new", "n": b"old"}


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        (lambda harness: harness.set(b"new", 10, "m"), "l"),
        (lambda harness: harness.request(Delete(CACHE, "m"), 10), "l"),
        (lambda harness: harness.clear(10), ""),
        (lambda harness: harness.evict(), ""),
    ],
    ids=["set", "delete", "clear", "eviction"],
)
def test_a_copy_that_is_cut_short_has_misses_and_no_older_value(harness, change, kept):
    copy_one_chunk(harness)
    change(harness)
    wait(harness, values.SILENCE_S + 0.1)
    assert node(harness).transferring, "it does not wait for a silent successor"
    harness.cut_off = ()
    move(harness)
    assert "".join(stored(harness)) == kept


def test_the_copy_waits_for_a_successor_that_pauses(harness):
    copy_one_chunk(harness)
    wait(harness, 1.0)
    harness.cut_off = ()
    wait(harness, 0.2)
    move(harness)
    assert stored(harness) == dict.fromkeys(KEYS, b"old")


def test_the_last_changes_wait_for_a_successor_that_pauses(harness):
    harness.cut_off = ("a",)  # The recall lasts a lease.
    harness.hand_over()
    harness.run()
    wait(harness, HOME_LEASE_S - 0.1)
    harness.cut_off = ("a", "home2")
    harness.set(b"new", 10, "l")
    wait(harness, 1.0)
    assert not node(harness).transferring
    harness.cut_off = ()
    wait(harness, 0.2)
    move(harness)
    assert stored(harness)["l"] == b"new"


def test_a_change_in_an_unacknowledged_chunk_is_a_miss(harness):
    harness.hand_over()
    harness.run()
    harness.cut_off = ("home2",)
    harness.evict()
    harness.cut_off = ()
    move(harness)
    assert not stored(harness)


def test_too_many_changes_drop_their_cache(harness, monkeypatch):
    monkeypatch.setattr(values, "CHANGED_MAX", 1)
    copy_one_chunk(harness)
    for sequence, key in enumerate("lx", 10):
        harness.set(b"new", sequence, key)
    harness.run()
    assert (CACHE, "") in node(harness).manager.outgoing[GROUP].values.unconfirmed()


def test_a_successor_that_lost_chunks_keeps_no_value(harness):
    harness.hand_over()
    harness.run()
    harness.ports[1].successor.manager.incoming[GROUP].values.stored -= 1
    move(harness)
    assert not stored(harness) and not node(harness).memory.volatile


def test_the_copy_has_a_time_limit(harness):
    notes = []
    harness.home.port.note = notes.append
    harness.hand_over()
    harness.deliver()
    harness.now += outgoing.COPY_S
    harness.run()
    move(harness)
    assert list(stored(harness)) == []
    assert len(notes) == 1 and "moved without 4 of its volatile values" in notes[0]


def test_the_copy_stays_within_the_memory_limit(harness):
    memory = harness.ports[1].successor.memory
    memory.limit = 700
    harness.hand_over()
    harness.run()
    assert 0 < memory.volatile <= 700
    move(harness)
    assert eviction_order(harness) == "lm"


def test_an_unused_copy_is_freed(harness):
    successor = harness.ports[1].successor
    harness.hand_over()
    harness.run()
    harness.now += manager.KEEP_S
    successor.manager.flush()
    assert not successor.memory.volatile and not successor.memory.machines


def test_a_value_expires_no_later_at_the_new_home(harness):
    harness.request(Set(CACHE, "k", b"timed", ttl_us=2_000_000), 10)
    harness.run()
    harness.hand_over()
    harness.run()
    move(harness)
    wait(harness, 1.9)
    assert "k" in stored(harness)
    wait(harness, 0.1)
    assert "k" not in stored(harness)


def test_a_retry_gets_its_first_result_and_a_held_write_is_applied(harness):
    harness.request(Increment(CACHE, "count"), 10)
    harness.run()
    harness.hand_over()
    harness.run()
    harness.request(Increment(CACHE, "count"), 11)
    harness.run()
    assert (99, 11) not in harness.results
    move(harness)
    for sequence in 10, 11:
        harness.retry(sequence)
        harness.run()
    assert [harness.results[99, sequence].value for sequence in (10, 11)] == [1, 2]


def retried(harness, monkeypatch, sequence):
    results = []
    monkeypatch.setattr(harness, "responded", lambda *response: results.append(response[-1]))
    harness.retry(sequence)
    harness.run()
    return results[-1]


def test_without_the_results_no_write_is_repeated(harness, monkeypatch):
    monkeypatch.setattr(outgoing, "RESULTS_MAX", 1)
    harness.request(Increment(CACHE, "count"), 10)
    harness.run()
    harness.hand_over()
    harness.run()
    move(harness)
    assert retried(harness, monkeypatch, 10).detail == (HOME_CHANGED,)
    assert harness.home.backend.peek((CACHE, "count")).value == b"1"


def test_a_write_may_be_repeated_if_no_values_were_taken_over(harness, monkeypatch):
    monkeypatch.setattr(incoming.IncomingHandover, "pass_to", lambda *_: None)
    harness.request(Increment(CACHE, "count"), 10)
    harness.run()
    harness.hand_over()
    harness.run()
    move(harness)
    wait(harness, TAKEOVER_S + HOME_LEASE_S)
    assert retried(harness, monkeypatch, 10).detail == (HOME_CHANGED, VALUES_LOST)
    assert harness.home.backend.peek((CACHE, "count")) is None


def test_a_held_write_is_refused_as_not_applied(harness, monkeypatch):
    harness.hand_over()
    harness.run()
    harness.set(b"new", 10)
    harness.run()
    results = []
    monkeypatch.setattr(harness, "responded", lambda *response: results.append(response[-1]))
    move(harness)
    assert [result.code for result in results] == [Code.NOT_LEADER]


def test_a_silent_holder_delays_the_move_but_no_request(harness):
    harness.cut_off = ("a",)
    harness.hand_over()
    harness.run()
    harness.set(b"new", 10, "l")
    harness.read("1", "m")
    harness.run()
    assert (99, 10) in harness.results and harness.reads[-1][0] == "1"
    assert not harness.readers["1"].lru.lines and not node(harness).transferring
    wait(harness, HOME_LEASE_S + 0.05)
    move(harness)
    assert stored(harness)["l"] == b"new"


@pytest.mark.parametrize("recalled", [False, True])
def test_the_new_home_waits_for_a_lease_that_was_not_ended(harness, recalled):
    harness.cut_off = ("a",)
    harness.hand_over()
    if recalled:
        harness.run()
    move(harness)
    assert not harness.home.serving and harness.read("a").value == b"old"
    wait(harness, HOME_LEASE_S + 0.05)
    assert harness.home.serving


def test_the_wait_for_earlier_homes_is_passed_on(harness):
    harness.cut_off = ("a",)
    move(harness)
    harness.hand_over()
    harness.run()
    move(harness)
    assert not harness.home.serving


def test_a_report_counts_only_for_the_next_term(harness):
    harness.hand_over()
    harness.run()
    harness.elect()
    harness.depose(1)
    move(harness)
    assert not harness.home.serving


def test_a_late_report_brings_no_value_back(harness):
    harness.hand_over()
    harness.run()
    harness.elect()
    harness.depose(1)
    late = harness.wire.pop()
    assert type(late[1][1]) is HandoverDone
    wait(harness, TAKEOVER_S + 0.05)
    harness.wire.append(late)
    harness.run()
    assert not stored(harness)


def test_a_home_goes_on_after_a_failed_transfer(harness):
    harness.hand_over()
    harness.run()
    harness.set(b"new", 10)
    harness.run()
    harness.fail_transfer()
    harness.read("a")
    harness.run()
    assert (99, 10) in harness.results and harness.read("a").value == b"new"
    move(harness)
    assert not harness.home.serving, "the earlier attempt counts for nothing"


def test_a_fill_from_during_the_recall_is_not_cached_after_a_failure(harness):
    harness.hand_over()
    harness.run()
    harness.read("a", "l")
    harness.home.on_line_requests("a", "a", harness.wire.pop()[1][2])
    harness.home._serve_round(harness.home._take_waiting(harness.now))
    node(harness).transferring = False
    node(harness).manager.flush()
    harness.settle(harness.home)
    harness.run()
    assert harness.reads[-1][0] == "a" and not harness.readers["a"].lru.lines


@pytest.mark.parametrize("external", [False, True])
def test_a_dirty_line_is_stored_before_the_move(external):
    harness = CacheHarness(("1", "2"), external=external, handovers=True)
    harness.set_owned("1", b"owned")
    harness.run()
    assert harness.set_owned("1", b"dirty")
    harness.hand_over()
    harness.run()
    assert node(harness).transferring
    move(harness)
    harness.read("2")
    harness.run()
    assert harness.read("2").value == b"dirty"


def test_the_new_home_waits_for_a_write_back_that_the_old_one_did_not_commit():
    harness = CacheHarness(("1",), handovers=True)
    harness.set_owned("1", b"owned")
    harness.run()
    assert harness.set_owned("1", b"dirty")
    harness.hand_over()
    while harness.wire:
        harness.deliver()
    assert harness.home.port.proposals
    move(harness)
    assert not harness.home.serving


def test_an_acknowledgement_from_before_a_fetch_ends_no_lease(harness):
    harness.cut_off = ("a",)
    harness.hand_over()
    harness.run()
    number = harness.home.directory.holders["a"].newest
    harness.home.on_line_requests("a", "a", LineRequests(number, 1, acks=((CACHE, "", 1 << 40),)))
    harness.settle(harness.home)
    assert not node(harness).transferring


def test_a_write_after_a_clear_is_handed_over(harness, monkeypatch):
    copy_one_chunk(harness)
    monkeypatch.setattr(values, "CHUNK_ROWS", 1)
    harness.set(b"cleared", 10, "m")
    harness.clear(11)
    harness.run()
    harness.set(b"new", 12, "m")
    harness.run()
    harness.cut_off = ()
    wait(harness, 0.2)
    move(harness)
    assert stored(harness) == {"m": b"new"}


def test_a_value_that_expires_during_the_handover_leaves_the_copy(harness):
    """Another value may take its room, and the copy would then exceed `max_bytes`."""
    harness.request(Set(CACHE, "l", b"timed", ttl_us=200_000), 10)
    harness.run()
    harness.hand_over()
    harness.run()
    wait(harness, 0.4)
    copy = harness.ports[1].successor.manager.incoming[GROUP].values.machine
    assert copy.size() == len(KEYS) - 1


def test_a_retry_is_not_applied_again_after_its_cache_became_durable(harness):
    harness.request(Increment(CACHE, "count"), 10)
    harness.run()
    durable = Settings(stored=True, durable=True)
    harness.home.backend.participant.run(
        DecideSettings(CACHE, (1, 1), durable), lambda result: None
    )
    harness.settle(harness.home)
    harness.run()
    assert harness.log.machine.lookup((CACHE, "count")).value == b"1"
    harness.hand_over()
    harness.run()
    move(harness)
    harness.retry(10)
    harness.run()
    assert harness.log.machine.lookup((CACHE, "count")).value == b"1"


def test_idempotency_keys_move_with_the_values(harness):
    time_us = harness.home.port.log_time_us(GROUP)
    harness.home.backend.volatile.keyed.add((b"digest", 0), b"\x07", time_us)
    harness.hand_over()
    harness.run()
    move(harness)
    assert harness.home.backend.volatile.keyed.find((b"digest", 0)) == b"\x07"


def test_a_late_chunk_is_resent_only_after_a_probe_has_overtaken_it(harness, monkeypatch):
    sent = []
    monkeypatch.setattr(harness.home.port, "send", lambda _, chunk: sent.append(chunk))
    sender, first = values.ValueSender(harness.home, "home2", 1), HandoverAck(GROUP, 1, 1, 0, 0)
    sender.send(0.0)
    sender.on_ack(first)
    for now in (0.0, 0.2, 0.4):
        sender.send(now)
    sender.on_ack(first)
    sender.send(0.41)
    assert [len(chunk.rows + chunk.older) for chunk in sent] == [0, 2, 0, 0, 2]
