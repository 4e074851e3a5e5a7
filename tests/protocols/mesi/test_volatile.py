"""Settings in the state machine, and volatile writes at a home."""

from coterie.protocols.mesi.home import volatile
from coterie.protocols.mesi.messages import Configure, Reserve, Set
from coterie.protocols.mesi.state import machine as m
from coterie.protocols.mesi.state.settings import HAS_KEYS
from coterie.protocols.mesi.timing import ROUND_S
from coterie.protocols.plugin import Moment

from support.cache_harness import CACHE, CacheHarness


def test_a_home_without_a_recent_majority_does_not_write():
    harness = CacheHarness(volatile=True)
    harness.set(b"1", 1)
    harness.run()
    harness.tick(ROUND_S)
    harness.set(b"2", 2)
    harness.deliver()
    assert (99, 2) not in harness.results
    harness.confirm()
    assert harness.results[99, 2].done


def test_a_slow_round_confirms_only_the_writes_that_preceded_it():
    harness = CacheHarness(volatile=True)
    harness.set(b"1", 1)
    harness.run()
    for sequence in 2, 3:
        harness.tick(1.5 * ROUND_S)
        harness.set(b"v", sequence, key=str(sequence))
        harness.deliver()
    harness.confirm()
    assert list(harness.results) == [(99, 1), (99, 2)]
    harness.tick(1.5 * ROUND_S)
    harness.confirm()
    assert harness.results[99, 3].done


def test_versions_stay_within_reserved_blocks(monkeypatch):
    monkeypatch.setattr(volatile, "BLOCK", 3)
    harness = CacheHarness(volatile=True)
    for sequence in range(10):
        harness.set(b"v", sequence)
    harness.run()
    versions = [harness.results[99, sequence].version for sequence in range(10)]
    assert versions == sorted(set(versions))
    assert harness.log.machine.reserved == 4 * (3 + volatile.READS_MAX)


def test_volatile_values_bypass_an_external_store():
    harness = CacheHarness(volatile=True, external=True)
    harness.set(b"v", 1)
    harness.run()
    assert harness.read_at_home(harness.term).value == b"v"
    assert not harness.log.machine.unsaved


def test_a_write_that_races_with_the_setting_is_never_hidden():
    write, configure = Set(CACHE, "k", b"v"), Configure(CACHE, False, 0, 1)
    for first, second, failure in (
        (write, configure, HAS_KEYS),
        (configure, write, m.NOW_VOLATILE),
    ):
        machine = m.CacheMachine()
        machine.apply(Moment(1), first)
        assert machine.apply(Moment(2), second) is failure


def test_a_snapshot_keeps_settings_and_eviction_order():
    machine, copy = m.CacheMachine(), m.CacheMachine()
    writes = [Set(CACHE, key, bytes(400)) for key in "abca"]
    for number, operation in enumerate([Configure(CACHE, True, 2_500, 1), Reserve(7), *writes]):
        machine.apply(Moment(number), operation)
    for chunk in machine.snapshot():
        copy.restore(chunk)
    for one in machine, copy:
        one.apply(Moment(9), Set(CACHE, "d", bytes(400)))
        one.check()
        assert (list(one.tables[CACHE].rows), one.reserved) == (["c", "a", "d"], 7)
    assert list(copy.snapshot()) == list(machine.snapshot())
