"""The cache's promise with real processes: nodes deaf, stopped, killed; sharers stopped.

Whatever happens, no read returns what a finished write replaced.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import coterie
from coterie.clients.core.cache.plugin import CacheClientPlugin
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import clean_environment, until
from support.register import registers

pytestmark = pytest.mark.slow

PARTITIONS = 12


@pytest.fixture(scope="module")
def own() -> Iterator[coterie.LocalCluster]:
    """Three nodes that hear nothing published: every invalidation must come otherwise."""
    env = {"COTERIE_DEAF": "yes"}
    with new_cluster(3, env=env) as cluster:
        yield cluster


@pytest.fixture
def clients(own: coterie.LocalCluster) -> Iterator[list[coterie.Client]]:
    for index, endpoint in enumerate(own.endpoints):
        if not _responses(own, index):
            own.restart(index)
        assert endpoint
    made = [own.client(name=f"client{number}", timeout=20) for number in range(4)]
    try:
        yield made
    finally:
        for client in made:
            client.close()


def _responses(cluster: coterie.LocalCluster, index: int) -> bool:
    try:
        cluster.pid(index)
    except coterie.CoterieError:
        return False
    return True


def home(cluster: coterie.LocalCluster, cache: str, key: str) -> int:
    """The index of the node that is the home of a key."""
    return cluster.leader(partition_of(f"{cache}/{key}", PARTITIONS))


def test_losing_all_published_frames_causes_no_stale_read(
    own: coterie.LocalCluster, clients: list[coterie.Client]
) -> None:
    near = clients[0].cache("deaf", near=100)
    with registers(clients, "deaf") as running:
        until(lambda: near.get("k0") is not None, "a first write")
        core = clients[0]._driver.core
        assert core is not None
        core.subscriptions.topics.clear()  # this one hears nothing, either; its sockets close
        until(running.progress(), "reads and writes")
        until(running.progress(), "more of them")
    assert running.reads > 200 and running.writes >= 12
    near.get_many(f"k{number}" for number in range(60))  # held from the homes of all partitions
    near.update({f"other{number}": b"1" for number in range(60)})
    near.clear()  # which is published, however few hold something
    assert near.get("k0") is None
    dropped = http_request(own.http[0], "GET", "/metrics").json["dropped"]
    assert dropped.get("deaf", 0) > 0, "there was something to be lost"


def test_reads_find_their_homes_again_after_a_failover(own, clients):
    cache, values = clients[0].cache("homes"), {f"k{n}": b"%d" % n for n in range(200)}
    cache.set_many(values)

    def home_reads():
        return sum(node["homes"]["reads"] for node in cache.stats()["nodes"].values())

    def read_at_homes():
        before = home_reads()
        for _ in range(5):
            assert list(cache.get_many(["absent", *values]).items()) == list(values.items())
        return home_reads() - before > 3.5 * len(values)  # more than two of three nodes serve

    until(read_at_homes, "reads at all homes")
    assert cache["k1"] == b"1" and cache.get_with_meta("k1").state in "ES"
    own.kill(home(own, "homes", "k0"))
    until(read_at_homes, "reads at the new homes", 60)


def test_a_killed_home_is_replaced_and_nothing_goes_back(
    own: coterie.LocalCluster, clients: list[coterie.Client]
) -> None:
    with registers(clients, "killed") as running:
        until(running.progress(), "reads and writes")
        victim = home(own, "killed", "k0")
        own.kill(victim)
        until(running.progress(), "reads and writes without the home", 60)
        own.restart(victim)
        until(running.progress(), "reads and writes with all nodes", 60)


def test_a_stopped_home_that_comes_back_says_nothing_old(
    own: coterie.LocalCluster, clients: list[coterie.Client]
) -> None:
    with registers(clients, "stopped") as running:
        until(running.progress(), "reads and writes")
        victim = home(own, "stopped", "k1")
        own.pause(victim)
        try:
            until(running.progress(), "reads and writes without the home", 60)
        finally:
            own.resume(victim)
        until(running.progress(), "reads and writes with all nodes", 60)


def test_a_node_that_slept_through_a_write_serves_the_new_value(
    own: coterie.LocalCluster, clients: list[coterie.Client]
) -> None:
    cache = clients[2].cache("slept")
    sleeper = (home(own, "slept", "k") + 1) % 3
    cache["k"] = b"1"
    where = "/cache/slept/k"
    assert http_request(own.http[sleeper], "GET", where).body == b"1"
    clients[2]._driver.plugin(CacheClientPlugin)._reads._node = own.endpoints[(sleeper + 1) % 3]
    own.pause(sleeper)
    try:
        cache["k"] = b"2"
        assert cache["k"] == b"2"
    finally:
        own.resume(sleeper)
    assert http_request(own.http[sleeper], "GET", where).body == b"2"


SLEEPER = """
import sys, coterie
near = coterie.Client().cache("sleeper", near=10)
for line in sys.stdin:
    print(near["k"].decode(), near.get_with_meta("k").state, flush=True)
"""


def test_a_program_that_slept_through_a_write_reads_the_new_value(
    own: coterie.LocalCluster, clients: list[coterie.Client], tmp_path: Path
) -> None:
    cache = clients[2].cache("sleeper")
    cache["k"] = b"1"
    where = clean_environment(COTERIE_ENDPOINTS=",".join(own.endpoints))
    command = [sys.executable, "-P", "-c", SLEEPER]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, env=where, text=True, **pipes) as process:  # type: ignore[call-overload]
        try:

            def reads() -> list[str]:
                assert process.stdin is not None and process.stdout is not None
                process.stdin.write("\n")
                process.stdin.flush()
                return str(process.stdout.readline()).split()

            until(lambda: reads() in (["1", "E"], ["1", "S"]), "a line in the other program")
            process.send_signal(signal.SIGSTOP)
            cache["k"] = b"2"
            process.send_signal(signal.SIGCONT)
            assert reads()[0] == "2", "its first read"
        finally:
            process.kill()


def test_an_idle_near_cache_revalidates_its_lines(clients: list[coterie.Client]) -> None:
    near, writer = clients[0].cache("idle", near=100), clients[1].cache("idle")
    values = {f"k{number}": b"0" for number in range(30)}
    writer.set_many(values)

    def revalidates() -> bool:
        assert near.get_many(values) == values
        until(lambda: not any(near.stats()["near"]["lines"].values()), "the leases to expire")
        values["k0"] += b"0"
        writer["k0"] = values["k0"]
        assert near.get_many(values) == values
        return bool(near.stats()["near"]["revalidated"])

    until(revalidates, "a revalidation")  # An election may come in between.


def test_get_many_waits_once_for_each_expired_lease(clients: list[coterie.Client]) -> None:
    near = clients[0].cache("many", near=300)
    values = {f"k{number}": b"0" for number in range(300)}
    clients[1].cache("many").set_many(values)

    def mostly_hits() -> bool:
        near.get_many(values)
        until(lambda: not any(near.stats()["near"]["lines"].values()), "the leases to expire")
        before = near.stats()["near"]["hits"]
        assert near.get_many(values) == values
        return near.stats()["near"]["hits"] - before > 250

    until(mostly_hits, "hits after the renewal")  # An election may come in between.


def test_a_listing_and_a_ttl_survive_a_failover(
    own: coterie.LocalCluster, clients: list[coterie.Client]
) -> None:
    with own.client(timeout=30) as client:
        cache = client.cache("listed")
        matching = [f"b{number:04}" for number in range(1_500)]
        cache.set_many(dict.fromkeys(["a", *matching, "c"], b""), ttl=1_000)
        keys = cache.keys("b")
        first = next(keys)  # Its partition has further pages.
        before = cache.ttl(first)
        own.kill(home(own, "listed", first))
        assert sorted([first, *keys]) == matching
        assert 0 < cache.ttl(first) < before
        assert cache.delete_prefix("b") == len(matching)
