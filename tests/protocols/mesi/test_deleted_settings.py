"""Deleting a cache's settings in all partitions."""

import random

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi.home.volatile import BLOCK
from coterie.protocols.mesi.messages import (
    Configure,
    DecideSettings,
    DeleteSettings,
    DropSettings,
    RequestDecision,
    RunStep,
    Set,
    Settings,
    Size,
)
from coterie.protocols.mesi.state import settings
from coterie.protocols.mesi.state.settings import NO_SETTINGS

from support.settings_cluster import GROUPS, Port, SettingsCluster

VOLATILE = Settings(True, False)
MAKE_VOLATILE, DELETE = Configure("c", False, 0, 3), DeleteSettings("c")


@pytest.fixture(params=[False, True], ids=["embedded", "external"])
def cluster(request):
    cluster = SettingsCluster(request.param)
    assert cluster.call(1, MAKE_VOLATILE) == VOLATILE
    return cluster


def lose(monkeypatch, kind, group):
    def send(port, to, message, original=Port.send):
        if not (type(message) is RunStep and (type(message.step), message.group) == (kind, group)):
            original(port, to, message)

    monkeypatch.setattr(Port, "send", send)


def test_a_deletion_frees_the_place_and_the_volatile_values(cluster, monkeypatch):
    monkeypatch.setattr(settings, "SETTINGS_MAX", 1)
    cluster.call(2, Set("c", "k", b"v"))
    other = Configure("d", False, 0, 3)
    assert cluster.call(1, other).code is Code.FULL
    assert cluster.call(2, DELETE).code is Code.MALFORMED
    assert cluster.call(1, DELETE) == VOLATILE
    assert cluster.settings("c") == [NO_SETTINGS] * 3
    assert not cluster.plugins["n2"].memory.volatile
    assert cluster.call(1, DELETE) == NO_SETTINGS
    assert cluster.call(1, other) == VOLATILE


def test_durable_keys_stay_and_are_no_longer_evicted():
    cluster = SettingsCluster()
    cluster.call(1, Configure("c", True, 6_000, 3))
    cluster.call(2, Set("c", "first", b"v"))
    cluster.call(1, DELETE)
    for key in "abcdefghij":
        cluster.call(2, Set("c", key, bytes(500)))
    cluster.elect(2, "n1")
    assert cluster.call(2, Size("c")).count == 11


def test_versions_rise_by_a_block_for_each_deletion(cluster):
    versions = []
    for turn in range(6):
        cluster.call(1, MAKE_VOLATILE)
        versions += [cluster.call(2, Set("c", "k", b"v")).version for _ in range(9)]
        cluster.call(1, DELETE)
        versions.append(cluster.logs[2].moment.number)
        if turn == 3:
            cluster.elect(2, "n1")
    assert versions == sorted(set(versions)) and versions[-1] < 7 * BLOCK


def test_late_copies_change_nothing(cluster):
    write = cluster.send(2, Set("c", "k", b"old"))
    deletion = cluster.send(1, DELETE)
    cluster.run(1)
    cluster.send(2, Set("c", "k", b"old"), write)
    cluster.plugins["n2"].on_message("n1", RunStep(2, DecideSettings("c", (1, 1), VOLATILE)))
    cluster.run(1)
    assert cluster.settings("c") == [NO_SETTINGS] * 3

    assert cluster.call(1, MAKE_VOLATILE) == VOLATILE
    cluster.elect(2, "n2")
    cluster.call(2, Set("c", "k", b"new"))
    cluster.send(1, DELETE, deletion)
    cluster.plugins["n2"].on_message("n1", RunStep(2, DropSettings("c", (1, 2))))
    cluster.run(1)
    assert cluster.settings("c") == [VOLATILE] * 3
    assert cluster.call(2, Size("c")).count == 1


def test_the_next_coordinator_finishes_a_deletion(cluster, monkeypatch):
    lose(monkeypatch, DropSettings, 3)
    assert cluster.call(1, DELETE).code is Code.LEADER_LOST
    assert cluster.call(1, MAKE_VOLATILE).code is Code.BUSY
    monkeypatch.undo()
    cluster.elect(1, "n2")
    cluster.run(4)
    assert cluster.settings("c") == [NO_SETTINGS] * 3


def test_a_new_coordinator_does_not_spread_settings_whose_deletion_it_has_yet_to_apply(cluster):
    cluster.elect(1, "n2")
    cluster.plugins["n2"].on_message("n3", RequestDecision((("c", NO_SETTINGS),)))
    for log in cluster.logs.values():
        log.machine.apply(log.moment, DropSettings("c", (1, 2)))
    cluster.run(3)
    assert cluster.settings("c") == [NO_SETTINGS] * 3


def test_a_new_home_does_not_vote_with_settings_whose_deletion_it_has_yet_to_apply(cluster):
    def drop(log):
        log.machine.apply(log.moment, DropSettings("c", (1, 2)))

    drop(cluster.logs[1])
    drop(cluster.logs[2])
    cluster.elect(1, "n1")
    sequence = cluster.send(1, Configure("c", False, 9_000, 3))
    while places := [n for n, (group, _) in enumerate(cluster.pending) if group != 3]:
        cluster.step(places[0])
    drop(cluster.logs[3])
    cluster.run(3)
    assert cluster.results[sequence].max_bytes == 9_000


def test_a_partition_that_missed_the_decision_releases_its_writes(monkeypatch):
    cluster = SettingsCluster()
    lose(monkeypatch, DecideSettings, 3)
    cluster.call(1, MAKE_VOLATILE)
    write = cluster.send(3, Set("c", "k", b"v"))
    cluster.logs[1].machine.declarations.begin_deletion("c")
    cluster.run(6)
    assert cluster.results[write].done and cluster.settings("c") == [NO_SETTINGS] * 3


def test_a_restored_cluster_takes_settings_in_its_first_terms(cluster):
    for log in cluster.logs.values():
        log.machine.apply(log.moment, DropSettings("c", (9, 9)))
        log.machine.on_new_cluster()
    cluster.call(1, MAKE_VOLATILE)
    assert cluster.settings("c") == [VOLATILE] * 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_partitions_agree_despite_races_late_messages_and_failovers(seed):
    source, cluster, seen = random.Random(seed), SettingsCluster(), []
    for _ in range(2_000):
        draw, place = source.random(), source.randrange(len(cluster.pending) or 1)
        is_message = cluster.pending and cluster.pending[place][0] is None
        cache = source.choice("abc")
        if draw < 0.03:
            cluster.send(1, Configure(cache, False, source.choice((0, 9_000)), 3))
        elif draw < 0.05:
            cluster.send(1, DeleteSettings(cache))
        elif draw < 0.06:
            cluster.send(source.choice(GROUPS), Set(cache, "k", b"v", 500_000))
        elif draw < 0.065:
            node = source.choice(list(cluster.plugins))
            cluster.elect(source.choice(GROUPS), node, keep=source.random() < 0.5)
        elif draw < 0.08:
            cluster.now += source.choice([0.3, 1.2])
        elif draw < 0.16 and is_message:
            seen.append(cluster.pending.pop(place))
        elif draw < 0.2 and seen:
            cluster.pending.append(source.choice(seen))
        else:
            cluster.step(place)
    cluster.run(8)
    for cache in "abc":
        (decided,) = set(cluster.settings(cache))
        assert not (decided.stored and decided.durable), "it was split"
    assert any(log.machine.declarations.dropped > (0, 0) for log in cluster.logs.values())
    for log in cluster.logs.values():
        log.machine.check()
        assert not log.machine.declarations.has_undecided()
    for plugin in cluster.plugins.values():
        plugin.check()
