"""A bulk write has the effect of its single writes, once, and takes its turn on each key."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi.home import volatile, writes
from coterie.protocols.mesi.messages import (
    HEAD_MARK,
    HOME_CHANGED,
    READS_MAX,
    Configure,
    DeleteMany,
    GetTtl,
    Set,
    SetMany,
    Size,
    WrittenMany,
)
from coterie.protocols.mesi.state import machine
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.timing import HOME_LEASE_S, TAKEOVER_S
from coterie.protocols.mesi.validation import VALUE_BYTES_MAX, validate
from coterie.protocols.plugin import Moment, Request

from support.cache_harness import CACHE, CacheHarness
from support.settings_cluster import SettingsCluster

HEAD = HEAD_MARK + b"head"
SECOND_US = 1_000_000
LIMIT = 256 << 10
CLIENT = 99


def set_many(keys, value=b"bulk", cache=CACHE, ttl_us=0):
    return SetMany(cache, tuple(keys), (value,) * len(keys), (ttl_us,) * len(keys))


def delete_many(keys):
    return DeleteMany(CACHE, tuple(keys))


def numbered(count, start="k"):
    return [f"{start}{number}" for number in range(count)]


@pytest.fixture(params=["durable", "volatile"])
def harness(request):
    return CacheHarness(volatile=request.param == "volatile")


def call(harness, write, sequence):
    harness.request(write, sequence)
    harness.run()
    harness.check()
    return harness.results[CLIENT, sequence]


def read(harness, key, reader="a"):
    """Read twice: the second is a hit."""
    harness.read(reader, key)
    harness.run()
    return harness.read(reader, key)


def test_each_key_gets_its_own_version_and_holders_drop_theirs(harness):
    assert read(harness, "l").version == 0
    written = call(harness, set_many("klm"), 1)
    assert written.count == 3
    assert [read(harness, key).version - written.version for key in "klm"] == [0, 1, 2]
    assert call(harness, Set(CACHE, "m", b""), 2).version > written.version + 2
    assert call(harness, delete_many("xlm"), 3).count == 2
    assert [read(harness, key).value for key in "klm"] == [b"bulk", b"", b""]


@pytest.mark.parametrize("write", [set_many("kl"), delete_many("kl")])
def test_replaced_heads_are_reported(harness, write):
    call(harness, SetMany(CACHE, ("k", "l"), (b"plain", HEAD), (0, 0)), 1)
    assert call(harness, write, 2).heads == (("l", HEAD),)


@pytest.mark.parametrize("write", [set_many("kl"), delete_many("kl")])
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_retry_overwrites_no_later_write(harness, write, is_busy):
    call(harness, set_many("kl", b"old"), 1)
    first = call(harness, write, 2)
    del harness.results[CLIENT, 2]
    read(harness, "k")
    harness.request(set_many("kl", b"later"), 3)
    if not is_busy:
        harness.run()
    harness.retry(2)
    harness.run()
    assert harness.results[CLIENT, 2] == first
    assert [read(harness, key).value for key in "kl"] == [b"later"] * 2


def test_a_silent_holder_delays_the_response_and_only_its_own_key(harness):
    read(harness, "k")
    harness.cut_off = ("a",)
    harness.request(set_many("klm"), 1)
    harness.run()
    assert read(harness, "m", reader="b").value == b"bulk"
    assert read(harness, "k", reader="b") is None and (CLIENT, 1) not in harness.results
    harness.tick(HOME_LEASE_S, wake=False)
    harness.run()
    assert harness.results[CLIENT, 1].count == 3


def test_overlapping_writes_keep_their_order_on_every_key(harness):
    read(harness, "l")
    for sequence, keys in enumerate(["kl", "lm", "mk", "l"], 1):
        harness.request(set_many(keys, b"%d" % sequence), sequence)
    harness.run()
    assert [read(harness, key).value for key in "klm"] == [b"3", b"4", b"3"]
    assert not harness.home.writes.batches


@pytest.mark.parametrize("key", "kl")
def test_a_single_write_waits_for_a_bulk_write_of_its_key(harness, key):
    harness.request(set_many("kl"), 1)
    assert call(harness, Set(CACHE, key, b"later"), 2).done
    assert read(harness, key).value == b"later"


def test_the_writers_of_the_same_keys_share_a_commit():
    harness = CacheHarness()
    overlapping = [set_many("klm"), Set(CACHE, "l", b""), delete_many("mk"), set_many("lx")] * 5
    for sequence, write in enumerate([set_many("klm"), *overlapping], 1):
        harness.request(write, sequence)
        harness.deliver()
    harness.commit()
    assert len(harness.home.port.proposals) == len(overlapping)
    harness.run()
    harness.check()
    assert len(harness.results) == 1 + len(overlapping) and not harness.home.writes.batches


def test_a_dirty_line_is_written_back_first():
    harness = CacheHarness(("1", "2"))
    harness.set_owned("1", b"owned")
    harness.run()
    assert harness.set_owned("1", b"dirty")
    call(harness, set_many("lk"), 1)
    assert harness.home.writes.counts["write_backs"] == 1
    assert read(harness, "k", reader="1").value == b"bulk"


def test_each_key_counts_towards_the_limit_of_unfinished_writes(monkeypatch):
    monkeypatch.setattr(writes, "WRITES_MAX", 3)
    harness = CacheHarness()
    harness.request(set_many("klm"), 1)
    harness.request(set_many("xy"), 2)
    harness.run()
    assert list(harness.results) == [(CLIENT, 1)]
    harness.retry(2)
    harness.run()
    assert harness.results[CLIENT, 2].count == 2


def test_volatile_versions_stay_within_the_reserved_ones(monkeypatch):
    monkeypatch.setattr(volatile, "BLOCK", 2)
    harness = CacheHarness(volatile=True)
    last = call(harness, set_many(numbered(READS_MAX)), 1).version + READS_MAX - 1
    harness.elect()
    harness.depose(1)
    harness.tick(TAKEOVER_S)
    assert call(harness, set_many("kl"), 2).version > last


def test_a_new_home_repeats_a_volatile_deletion_but_no_set():
    cluster = SettingsCluster()
    cluster.call(1, Configure(CACHE, durable=False, max_bytes=0, partitions=3))
    of_first_term = cluster.leaders[1]
    cluster.elect(1, "n1")
    cluster.run(2)
    cluster.leaders[1] = of_first_term
    assert HOME_CHANGED in cluster.call(1, set_many("kl")).detail
    assert cluster.call(1, delete_many("kl")).count == 0


def test_a_handover_copies_a_write_that_follows_the_values():
    harness = CacheHarness(volatile=True, handovers=True)
    call(harness, set_many("kl", b"old"), 1)
    harness.hand_over()
    for _ in range(2):  # After the first chunk and its ack, the old values are on their way.
        harness.deliver()
    written = call(harness, set_many("kl"), 2)
    harness.elect()
    harness.depose(1)
    harness.run()
    harness.tick(0.001)
    harness.learn("a")
    assert [read(harness, key).value for key in "kl"] == [b"bulk"] * 2
    del harness.results[CLIENT, 2]
    harness.retry(2)
    harness.run()
    assert harness.results[CLIENT, 2] == written


def test_each_key_has_its_own_ttl():
    cluster = SettingsCluster()
    cluster.call(1, SetMany(CACHE, ("k", "l"), (b"", b""), (SECOND_US, 0)))
    assert 0 < cluster.call(1, GetTtl(CACHE, "k")).ttl_us <= SECOND_US
    cluster.run(1.5)
    assert cluster.call(1, delete_many("kl")).count == 1


@pytest.mark.parametrize("write", [set_many("kl"), delete_many("kl")])
def test_a_home_with_a_redis_store_takes_none(write):
    cluster = SettingsCluster(external=True)
    cluster.call(1, Set(CACHE, "k", b""))
    assert cluster.call(1, write) == writes.NO_BULK
    assert cluster.call(1, Size(CACHE)).count == 1


def test_a_full_node_refuses_only_a_write_that_adds_memory():
    cluster, keys = SettingsCluster(), numbered(50)
    memory = cluster.plugins["n1"].memory
    memory.limit = LIMIT
    assert cluster.call(1, set_many(keys, bytes(4_000))).count == 50
    assert cluster.call(1, set_many(numbered(50, "new"), bytes(4_000))).code is Code.FULL
    assert cluster.call(1, set_many(keys, b"x" * 4_000)).count == 50
    assert cluster.call(1, Size(CACHE)).count == 50
    assert cluster.call(1, delete_many(keys)).count == 50
    assert not cluster.plugins["n1"]._quotas.account.proposed


def test_a_full_partition_stores_all_keys_or_none(monkeypatch):
    monkeypatch.setattr(machine, "BYTES_MAX", 10_000)
    state, moment = CacheMachine(), Moment(number=1, cluster_version=10)
    assert state.apply(moment, set_many("kl", bytes(4_000))).count == 2
    assert state.apply(moment, set_many("kx", bytes(4_000))) == machine.FULL
    assert state.lookup((CACHE, "k")).version == 1
    assert state.apply(moment, set_many("kl", bytes(4_001))).count == 2


def test_max_bytes_evicts_the_oldest_keys_and_refuses_one_that_never_fits():
    harness = CacheHarness()
    harness.log.machine.apply(harness.log.moment, Configure(CACHE, True, 2_000, partitions=1))
    call(harness, Set(CACHE, "held", b"v"), 1)
    read(harness, "held")
    call(harness, set_many(numbered(20)), 2)
    assert not harness.readers["a"].lru.lines and read(harness, "k19").version
    too_large = SetMany(CACHE, ("x", "y"), (b"", bytes(2_000)), (0, 0))
    assert harness.log.machine.apply(harness.log.moment, too_large).code is Code.TOO_LARGE
    assert harness.log.machine.lookup((CACHE, "x")) is None
    harness.log.machine.check()


def test_the_fan_out_counts_the_holders_of_the_written_keys():
    harness, cluster = CacheHarness(), SettingsCluster()
    for reader, key in "ak", "bl", "cm":
        read(harness, key, reader)
    cluster.plugins["n1"].homes[1] = harness.home
    request = Request("mesi", CLIENT, 0, 1, 0, 0, [1], [set_many("kx")])
    assert cluster.plugins["n1"].request_fan_out(request) == 1


def test_each_key_takes_an_operation_number():
    state, moment = CacheMachine(), Moment(number=10, cluster_version=10)
    assert state.apply(moment, delete_many("klm")) == WrittenMany(0, 10)
    assert moment.number == 12


@pytest.mark.parametrize(
    ("write", "code"),
    [
        (set_many(""), Code.MALFORMED),
        (set_many("kk"), Code.MALFORMED),
        (delete_many("kk"), Code.MALFORMED),
        (delete_many(numbered(READS_MAX + 1)), Code.MALFORMED),
        (delete_many(["k", ""]), Code.BAD_NAME),
        (set_many("kl", cache=""), Code.BAD_NAME),
        (set_many("kl", ttl_us=-1), Code.MALFORMED),
        (SetMany(CACHE, ("k", "l"), (b"",), (0, 0)), Code.MALFORMED),
        (SetMany(CACHE, ("k", "l"), (b"", b""), (0,)), Code.MALFORMED),
        (set_many("kl", bytes(VALUE_BYTES_MAX // 2 + 1)), Code.TOO_LARGE),
    ],
)
def test_an_invalid_write_is_refused(write, code):
    assert validate(write).code is code
