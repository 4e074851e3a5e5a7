"""A node's directories share their limits, and are freed when their terms end."""

from itertools import count
from types import SimpleNamespace

import pytest

from coterie.nodes.engine.engine import Engine
from coterie.protocols.mesi.home import limits
from coterie.protocols.mesi.home.directory import SWEEP
from coterie.protocols.mesi.home.home import SWEEP_S
from coterie.protocols.mesi.messages import LINEARIZABLE, Clear, LineRequests, NodeRequest, Set
from coterie.protocols.plugin import Cancel, Request, Shortage

from support.cycles import no_cycles
from support.settings_cluster import GROUPS, SettingsCluster

NUMBERS = count(1)


def led_by_one_node(external=False):
    cluster = SettingsCluster(external)
    for group in GROUPS:
        cluster.elect(group, "n1")
    cluster.run(2)
    return cluster, cluster.plugins["n1"].homes


def fetch(cluster, group, lines, capacity, cacher="a"):
    fetches = tuple(("c", f"{group}/{line}", LINEARIZABLE) for line in range(lines))
    requests = LineRequests(next(NUMBERS), capacity, fetches=fetches)
    cluster.plugins["n1"].on_message("n2", NodeRequest(group, cacher, requests))
    cluster.run(0.05)


def test_a_holders_oldest_rows_are_revoked_in_any_partition():
    cluster, homes = led_by_one_node()
    received = []
    cluster.plugins["n2"].on_message = lambda _, message: received.append(message)
    for group in (2, 1, 3):
        fetch(cluster, group, 15, capacity=10)
    assert [len(homes[group].directory.holders["a"].free) for group in GROUPS] == [5, 0, 15]
    assert sum(len(message.grants.owed) for message in received) == 25


def test_a_node_that_is_short_of_memory_takes_rows_back_as_it_grants_others():
    cluster, homes = led_by_one_node()
    cluster.plugins["n2"].on_message = lambda *_: None
    fetch(cluster, 1, 600, capacity=1_000)
    cluster.plugins["n1"].port.memory_shortage = lambda _: Shortage(
        "n1", "memory", reserve=0, allowance=0
    )
    fetch(cluster, 2, 10, capacity=1_000)
    rows = [len(homes[group].directory.holders["a"].free) for group in (1, 2)]
    assert rows == [600 - 2 * limits.TRIM_BATCH, 10]


def test_a_requests_fan_out_is_the_holders_of_what_it_writes():
    cluster, _ = led_by_one_node()
    for cacher, lines in (("a", 1), ("b", 2), ("c", 2)):
        fetch(cluster, 1, lines, capacity=10, cacher=cacher)

    def fan_out(*operations):
        request = Request("mesi", 1, 0, 1, 0, 0, range(len(operations)), operations)
        return Engine.fan_out(SimpleNamespace(_plugins={"mesi": cluster.plugins["n1"]}), request)

    assert fan_out(*[Set("c", f"1/{line}", b"") for line in (0, 0, 1, 2)]) == 3 + 2
    assert fan_out(Clear("c")) == fan_out(Cancel(1)) == 3


def test_idle_rows_are_limited_across_partitions(monkeypatch):
    monkeypatch.setattr(limits, "IDLE_ROWS_MAX", 20)
    cluster, homes = led_by_one_node()
    for group in GROUPS:
        fetch(cluster, group, 10, capacity=10, cacher=f"reader{group}")
    cluster.run(SWEEP_S + 2)
    assert [len(homes[group].directory.held) for group in GROUPS] == [0, 10, 10]


@pytest.mark.parametrize("external", [False, True])
def test_a_closed_home_is_freed_in_steps_and_ignores_late_events(external):
    cluster, homes = led_by_one_node(external)
    fetch(cluster, 1, 3 * SWEEP, capacity=10 * SWEEP)
    cluster.run(0.2)
    held = homes[1].directory.held
    with no_cycles("coterie"):
        cluster.send(1, Set("c", "1/0", b"value"))
        homes[1].read_barrier(lambda confirmed: None)
        cluster.plugins["n1"].on_leader(1, None, 9)
        for steps_left in (2, 1, 0):
            assert cluster.plugins["n1"].deadline() == cluster.now
            cluster.turn()
            assert len(held) == steps_left * SWEEP
        cluster.run(0.1)
