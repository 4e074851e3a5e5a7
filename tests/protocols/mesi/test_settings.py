"""One decision on a cache's settings for all partitions, and the repair of split caches."""

import random

import pytest

from coterie.protocols.mesi import settings_coordinator
from coterie.protocols.mesi.messages import (
    Clear,
    Configure,
    DecideSettings,
    Increment,
    PrepareSettings,
    RunStep,
    Set,
    Settings,
    Size,
    Written,
)
from coterie.protocols.mesi.state import settings
from coterie.protocols.mesi.state.settings import DURABLE, HAS_KEYS, NO_SETTINGS
from coterie.protocols.plugin import Failure
from coterie.protocols.records import Member

from support.settings_cluster import GROUPS, Port, SettingsCluster

VOLATILE = Settings(True, False)
MAKE_VOLATILE = Configure("c", False, 0, 3)
STORED_VOLATILE = "volatile_without_a_decision"
REPAIR_S = 4


def split_cluster(external=False, groups=(2,)):
    """Only `groups` have stored that the cache is volatile. They cannot tell the others yet."""
    return SettingsCluster(external, dict.fromkeys(groups, STORED_VOLATILE), is_cut=True)


def repair(cluster):
    cluster.is_cut = False
    cluster.run(REPAIR_S)


@pytest.fixture(params=[False, True], ids=["embedded", "external"])
def external(request):
    return request.param


def test_settings_reach_every_partition_before_the_response(external):
    cluster = SettingsCluster(external)
    assert cluster.call(1, MAKE_VOLATILE) == VOLATILE
    assert cluster.settings("c") == [VOLATILE] * 3


@pytest.mark.parametrize("cut", [["n1n2"], ["n2n1"], ["n1n3", "n3n1"]])
def test_settings_reach_a_partition_beyond_a_cut_link(monkeypatch, cut):
    send, members = Port.send, Port.members

    def send_if_possible(port, to, message):
        if to != "dead" and port.node + to not in cut:
            send(port, to, message)

    monkeypatch.setattr(Port, "send", send_if_possible)
    monkeypatch.setattr(Port, "members", lambda port: [Member("dead", 1, False), *members(port)])
    cluster = SettingsCluster()
    sequence = cluster.send(1, MAKE_VOLATILE)
    cluster.run(1)
    assert cluster.results[sequence] == VOLATILE
    assert cluster.settings("c") == [VOLATILE] * 3


@pytest.mark.parametrize("age_s", [0, 2])
def test_a_refusal_by_one_partition_changes_none(external, age_s):
    cluster = SettingsCluster(external)
    cluster.call(3, Set("c", "k", b"v"))
    cluster.run(age_s)
    assert cluster.call(1, MAKE_VOLATILE) == HAS_KEYS
    assert cluster.settings("c") == [NO_SETTINGS] * 3
    cluster.call(3, Clear("c"))
    assert cluster.call(1, MAKE_VOLATILE) == VOLATILE


def test_a_late_copy_of_a_refused_request_changes_nothing():
    cluster = SettingsCluster()
    cluster.call(3, Set("c", "k", b"v"))
    sequence = cluster.send(1, MAKE_VOLATILE)
    cluster.run(1)
    cluster.call(3, Clear("c"))
    cluster.send(1, MAKE_VOLATILE, sequence)
    cluster.run(1)
    assert cluster.settings("c") == [NO_SETTINGS] * 3


def test_a_write_waits_for_the_decision():
    cluster = SettingsCluster()
    cluster.run(2)
    before = cluster.logs[2].moment.number
    cluster.send(1, MAKE_VOLATILE)
    while cluster.logs[2].moment.number == before:
        cluster.step()
    assert cluster.call(2, Set("c", "k", b"v")).done
    assert cluster.settings("c") == [VOLATILE] * 3
    assert cluster.call(2, Size("c")).count == 1


def test_a_write_waits_for_the_abort_after_the_coordinator_is_lost():
    cluster = SettingsCluster()
    cluster.send(1, MAKE_VOLATILE)
    while not cluster.logs[2].machine.declarations.prepared:
        cluster.step()
    cluster.elect(1, "n3")
    assert cluster.call(2, Set("c", "k", b"v")).done
    assert cluster.settings("c") == [NO_SETTINGS] * 3


def test_a_split_cache_becomes_durable_with_its_values_and_rising_versions(external):
    cluster = split_cluster(external, groups=(1, 2))
    cluster.call(3, Set("c", "k", b"v"))
    writes = [cluster.send(2, Set("c", f"k{n}", b"v", n % 2 * 10**9)) for n in range(600)]
    cluster.run(2)
    assert cluster.settings("c") == [VOLATILE, VOLATILE, NO_SETTINGS]

    repair(cluster)
    assert cluster.settings("c") == [DURABLE] * 3
    assert len(cluster.notes) == 2
    cluster.elect(2, "n1")
    assert cluster.call(2, Size("c")).count == 600
    assert cluster.call(2, Set("c", "k0", b"w")).version > cluster.results[writes[-1]].version


def test_versions_rise_over_a_repair_that_has_no_values_to_copy():
    cluster = split_cluster()
    versions = [cluster.call(2, Set("c", "k", b"v")).version for _ in range(30)]
    cluster.elect(2, "n1")
    repair(cluster)
    assert cluster.call(2, Set("c", "k", b"w")).version > max(versions)


def test_a_retry_over_a_repair_is_not_applied_again():
    cluster = split_cluster()
    sequence = cluster.send(2, Increment("c", "n"))
    cluster.run(1)
    repair(cluster)
    cluster.send(2, Increment("c", "n"), sequence)
    assert cluster.call(2, Increment("c", "n")).value == 2


@pytest.mark.parametrize(("had_key", "expected"), [(False, VOLATILE), (True, DURABLE)])
def test_a_restore_reconciles_a_partition_from_before_the_decision(had_key, expected):
    cluster, earlier = SettingsCluster(), SettingsCluster()
    cluster.call(1, MAKE_VOLATILE)
    if had_key:
        earlier.call(1, Set("c", "k", b"v"))
    cluster.logs[1].machine = earlier.logs[1].machine
    for group, log in cluster.logs.items():
        log.machine.declarations.reopen()
        cluster.elect(group, "n1")
    cluster.run(4)
    assert cluster.settings("c") == [expected] * 3


def test_a_limit_in_some_partitions_is_lifted():
    cluster = SettingsCluster(recorded={2: "limit_without_a_decision"})
    cluster.run(REPAIR_S)
    for key in ("first", *"abcdefghij", "first"):
        cluster.call(2, Set("c", key, bytes(500)))
    cluster.elect(2, "n1")
    assert cluster.call(2, Size("c")).count == 11


def test_settings_that_agree_survive_the_upgrade(external):
    cluster = SettingsCluster(external, dict.fromkeys(GROUPS, STORED_VOLATILE))
    cluster.run(REPAIR_S)
    assert [log.machine.declarations.final_of("c") for log in cluster.logs.values()] == [
        VOLATILE
    ] * 3


def test_settings_that_cannot_be_compared_do_not_hold_up_a_prepared_cache(monkeypatch):
    monkeypatch.setattr(settings_coordinator, "REQUESTS_MAX", 1)
    cluster = split_cluster(groups=(1, 2))
    cluster.plugins["n3"].on_leader(3, None, 2)
    cluster.is_cut = False
    cluster.send(1, Configure("newer", False, 0, 3))
    while "newer" not in cluster.logs[2].machine.declarations.prepared:
        cluster.step()
    cluster.elect(1, "n2")
    assert cluster.call(2, Set("newer", "k", b"v")).done


def test_a_prepared_partition_repeats_its_vote_at_the_limit(monkeypatch):
    monkeypatch.setattr(settings, "SETTINGS_MAX", 1)
    table, step = settings.SettingsTable(), PrepareSettings("c", (1, 1), VOLATILE)
    assert [table.prepare(step, has_keys=False) for _ in range(2)] == [NO_SETTINGS] * 2


def test_a_late_copy_of_a_volatile_write_is_not_applied_after_a_repair():
    cluster = split_cluster()
    old = cluster.send(2, Set("c", "k", b"old"))
    cluster.run(0.1)
    cluster.send(2, Set("c", "k", b"new"), done_below=old + 1)
    repair(cluster)
    cluster.send(2, Set("c", "k", b"old"), old)
    cluster.run(0.1)
    assert cluster.logs[2].machine.lookup(("c", "k")).value == b"new"


def test_a_write_is_kept_when_a_late_declaration_races_with_the_repair():
    cluster = SettingsCluster()
    cluster.send(2, MAKE_VOLATILE)
    write = cluster.send(2, Set("c", "k", b"v"))
    repair = RunStep(2, DecideSettings("c", (1, 1), DURABLE))
    for _ in range(2):  # The coordinator resends it.
        cluster.plugins["n2"].on_message("n1", repair)
        cluster.run(0.25)
    assert cluster.results[write].done
    assert cluster.logs[2].machine.settings_of("c") == DURABLE
    assert cluster.call(2, Size("c")).count == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_partitions_agree_despite_races_lost_messages_and_failovers(seed):
    source, cluster = random.Random(seed), SettingsCluster()
    caches = [f"c{n}" for n in range(6)]
    sent = {}
    for cache in caches:
        for _ in range(80):
            draw, place = source.random(), source.randrange(len(cluster.pending) or 1)
            message = cluster.pending and cluster.pending[place][0] is None
            if draw < 0.06:
                wanted = source.choice([(False, 0), (False, 0), (True, 1 << 20), (True, 0)])
                operation = Configure(cache, *wanted, 3)
                sent[cluster.send(1, operation)] = 1, operation
            elif draw < 0.1:
                group, operation = source.choice(GROUPS), Set(cache, "k", b"v")
                sent[cluster.send(group, operation)] = group, operation
            elif draw < 0.12:
                node = source.choice(list(cluster.plugins))
                cluster.elect(source.choice(GROUPS), node, keep=source.random() < 0.5)
            elif draw < 0.15:
                cluster.now += source.choice([0.3, 1.2])
            elif draw < 0.2 and message:
                cluster.pending.pop(place)
            elif draw < 0.25 and message:
                cluster.pending.append(cluster.pending[place])
            else:
                cluster.step(place)
    cluster.run(4)

    assert not cluster.notes, "no cache was ever split"
    for cache in caches:
        decided, *others = cluster.settings(cache)
        # Settings that equal the default prepare no partition, so one may miss that decision.
        same = (DURABLE, NO_SETTINGS) if decided == DURABLE else (decided,)
        assert all(one in same for one in others)
        results = {n: cluster.results[n] for n, (_, one) in sent.items() if one.cache == cache}
        declared = [r for n, r in results.items() if type(sent[n][1]) is Configure]
        assert all(result == decided for result in declared if type(result) is not Failure)
        if all(result == HAS_KEYS for result in declared):
            assert decided == NO_SETTINGS
        for n, result in results.items():
            if type(result) is Written and decided.durable:
                assert cluster.logs[sent[n][0]].machine.lookup((cache, "k"))
    for log in cluster.logs.values():
        log.machine.check()
        assert not log.machine.declarations.has_undecided()
