"""The cache with its values in a real Redis: nodes that die, a Redis that restarts, stops, is
flushed, or is a cluster of three. No divergence, typed errors, and hits go on.

Skipped by name where there is no redis-server.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import pytest

import coterie
from coterie.clients.contrib.django import CoterieCache
from coterie.nodes.admin.status import collect
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.http_client import http_request
from support.ports import free_base
from support.processes import until
from support.redis_server import NEEDED, RedisServer, redis_cluster, redis_server
from support.register import OUTAGES, registers

pytestmark = [pytest.mark.slow, NEEDED]

PARTITIONS = 12


@pytest.fixture(scope="module")
def redis() -> Iterator[RedisServer]:
    with redis_server(append=True) as server:
        yield server


@pytest.fixture(scope="module")
def stored(redis: RedisServer) -> Iterator[coterie.LocalCluster]:
    """Its leaders stay in place: a new home could serve no hit while Redis is stopped."""
    with new_cluster(3, store=redis.url) as cluster:
        yield cluster


@pytest.fixture
def clients(stored: coterie.LocalCluster) -> Iterator[list[coterie.Client]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(stored.client(name=f"client{n}")) for n in range(4)]


def home(cluster: coterie.LocalCluster, cache: str, key: str) -> int:
    return cluster.leader(partition_of(f"{cache}/{key}", PARTITIONS))


def test_the_cache_api_works_on_redis(redis: RedisServer, clients: list[coterie.Client]) -> None:
    cache, near = clients[0].cache("same"), clients[1].cache("same", near=20)
    version = cache.set("k", b"1")
    assert near["k"] == b"1" and near.get_with_meta("k").version == version
    assert not cache.add("k", b"x") and cache.cas("k", b"2", version + 9) is None
    newer = cache.cas("k", b"2", version)
    assert newer is not None and newer > version and near["k"] == b"2"
    assert (near.incr("n"), cache.incr("n", 10), near.incr("n", -1)) == (1, 11, 10)
    with pytest.raises(coterie.CoterieError, match="number"):
        cache.incr("text") if cache.set("text", b"x") else None
    assert cache.setdefault("d", b"1") == b"1" and near.setdefault("d", b"2") == b"1"
    assert near.pop("d") == b"1" and near.get("d") is None and cache.pop("d", None) is None
    assert cache.delete("k") and not cache.delete("k") and near.get("k") is None
    cache.set_many({f"m{number:03d}": b"%d" % number for number in range(300)})
    assert len(cache) == 302 and sorted(near)[:2] == ["m000", "m001"]
    assert near.get_many(["m007", "absent"]) == {"m007": b"7"}
    cache.set("short", b"v", ttl=3.0)
    assert near["short"] == b"v" and cache.touch("m001", 60)
    until(lambda: near.get("short") is None and cache.get("short") is None, "its end")
    assert near.clear() == 302 and not list(cache) and near.get("m007") is None
    assert redis.client.dbsize() > 0, "it was there all the time"


def test_cas_keeps_the_expiry_also_in_the_writers_near_cache(clients: list[coterie.Client]) -> None:
    near = clients[0].cache("kept", near=20)
    assert near.cas("lasting", b"2", near.set("lasting", b"1")) and near.ttl("lasting") is None
    assert near.cas("session", b"2", near.set("session", b"1", ttl=3))
    until(lambda: near.get("session") is None, "the expiry")


def test_djangos_default_cache_has_no_size_in_redis(stored: coterie.LocalCluster) -> None:
    cache = CoterieCache(stored.endpoints, {"OPTIONS": {"TIMEOUT": 30}})
    with cache.client as client:
        assert cache.set("k", "v") and cache.get("k") == "v"
        assert len(client.cache("django-default", durable=True)) == 1


def test_no_cache_in_redis_is_listed_as_empty(clients: list[coterie.Client]) -> None:
    client = clients[0]
    client.cache("listing-a")["k"] = b"v"
    client.cache("listing-b", durable=True)["k"] = b"v"
    client.cache("listing-c", durable=False, max_bytes=1 << 20)["k"] = b"v"
    first_page = client.caches(after="listing-", limit=1)
    assert [(info.name, info.keys) for info in first_page] == [("listing-c", 1)]
    assert not any(info.durable for info in client.caches())
    client.cache("listing-c").clear()  # A later test waits until the homes hold no keys.


def test_a_home_that_slept_is_fenced(redis: RedisServer) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(3, store=redis.url))
        made = [stack.enter_context(cluster.client()) for _ in range(4)]
        running = stack.enter_context(registers(made, "slept"))
        until(running.progress(), "reads and writes")
        victim = home(cluster, "slept", "k0")
        cluster.pause(victim)
        try:
            until(running.progress(), "reads and writes without the home", 60)
        finally:
            cluster.resume(victim)
        until(running.progress(), "reads and writes with all nodes", 60)


def test_a_redis_that_restarts_loses_nothing_it_kept(
    redis: RedisServer, clients: list[coterie.Client]
) -> None:
    with registers(clients, "restarted") as running:
        until(running.progress(), "reads and writes")
        redis.restart()
        until(running.progress(), "reads and writes with the new process", 60)


def test_a_stopped_redis_stops_writes_and_not_hits(
    redis: RedisServer, clients: list[coterie.Client]
) -> None:
    near, cache = clients[0].cache("stopped", near=20), clients[2].cache("stopped")
    cache["k"] = b"1"

    def read_while_stopped() -> bytes | None:
        """A read whose lease renewal is late fetches the line, and so is not a hit."""
        redis.resume()
        with contextlib.suppress(*OUTAGES):
            assert near["k"] == b"1"
            redis.pause()
            return near["k"]
        return None

    with registers(clients, "stopped") as running:
        until(running.progress(), "reads and writes")
        try:
            assert until(read_while_stopped, "a hit that asks no store", 60) == b"1"
            with pytest.raises(OUTAGES):
                cache.get("absent")
        finally:
            redis.resume()
        until(running.progress(), "reads and writes after it, whatever landed late", 60)
    cache["k"] = b"2"
    assert near["k"] == b"2" and cache["k"] == b"2"


def test_a_flushed_redis_makes_everybody_forget(
    redis: RedisServer, clients: list[coterie.Client]
) -> None:
    caches = [clients[0].cache("flushed", near=20), clients[1].cache("flushed", near=20)]
    far = clients[2].cache("flushed")
    far.set_many({"a": b"1", "b": b"1"})
    assert all(cache.get_many(["a", "b"]) == {"a": b"1", "b": b"1"} for cache in caches)

    def nothing_is_unsaved() -> bool:
        """What is not known to be saved would be saved once more."""
        with contextlib.suppress(*OUTAGES):
            nodes = far.stats()["nodes"].values()
            return all(reported["homes"]["keys"] == 0 for reported in nodes)
        return False

    def forgotten() -> bool:
        with contextlib.suppress(*OUTAGES):
            return [cache.get(key) for key in "ab" for cache in (*caches, far)] == [None] * 6
        return False

    until(nothing_is_unsaved, "an entry that tells what is saved")
    redis.flush()
    until(forgotten, "an end of the lines of what the store has lost", 60)
    assert far.add("a", b"2") and [cache["a"] for cache in (*caches, far)] == [b"2"] * 3


def test_a_cache_on_a_redis_cluster_survives_the_loss_of_its_home() -> None:
    with redis_cluster() as servers, contextlib.ExitStack() as stack:
        store = ",".join(server.url for server in servers[:2])
        cluster = stack.enter_context(new_cluster(3, store=store))
        made = [stack.enter_context(cluster.client()) for _ in range(4)]
        with registers(made, "clustered") as running:
            until(running.progress(), "reads and writes")
            victim = home(cluster, "clustered", "k0")
            cluster.kill(victim)
            until(running.progress(), "reads and writes without the home", 60)
        assert all(server.client.dbsize() for server in servers), "each has a part"


def test_a_cluster_keeps_its_values_in_one_place(redis: RedisServer, tmp_path: Path) -> None:
    with new_cluster(1, data_dir=tmp_path) as cluster, cluster.client() as client:
        client.cache("c")["k"] = b"embedded"
    with (
        pytest.raises(coterie.Unavailable, match="give every node the same --store"),
        new_cluster(1, data_dir=tmp_path, store=redis.url),
    ):
        pass
    with new_cluster(1, data_dir=tmp_path) as cluster, cluster.client() as client:
        assert client.cache("c")["k"] == b"embedded"


def test_nodes_identify_their_server_and_database(redis, stored):
    def places():
        stores = [one.process.store for one in collect(stored.endpoints).reports.values()]
        return {(store.url, store.server) for store in stores}

    until(lambda: places() == {(redis.url, f"{redis.client.info()['run_id']}/0")}, "one server")


def test_an_invalid_store_is_refused_at_once() -> None:
    with pytest.raises(ValueError, match="embedded nor redis://"):
        new_cluster(3, store="http://user:secret@host")


def test_store_faults_reach_users_with_their_cause():
    with (
        redis_server(password="secret") as server,
        new_cluster(1, store=server.url) as cluster,
        cluster.client() as client,
        cluster.client(timeout=4) as hasty,
    ):

        def all_refused(*calls):
            """Each call waits out its timeout, so they run at once."""
            with ThreadPoolExecutor(len(calls)) as pool:
                for future in [pool.submit(call) for call in calls]:
                    with pytest.raises(coterie.Unavailable, match="refuses the login"):
                        future.result()

        def get(path):
            with urlopen(cluster.http[0] + path) as response:
                return response.read().decode()

        def store():
            return json.loads(get("/health"))["store"]

        cache = client.cache("c")
        cache.set_many({f"k{n}": b"v" for n in range(60)})
        server.client.config_set("maxmemory", 1)
        until(lambda: store()["full"], "a full store")
        assert cache.get("new") is None
        for write in (cache.set, cache.add):
            with pytest.raises(coterie.Full, match="maxmemory"):
                write("new", b"v")
        assert cache["k1"] == b"v" and cache.touch("k1", 60) and cache.delete("k2")
        assert cache.clear() == 59
        server.client.config_set("maxmemory", 0)
        cache["new"] = b"1"

        server.client.config_set("requirepass", "changed")
        server.client.client_kill_filter(_type="normal")
        until(lambda: "login" in store()["failure"], "a refused login")
        far, near = hasty.cache("c"), hasty.cache("d", near=5)
        all_refused(far.__len__, lambda: far["x"], lambda: near["x"], lambda: far.incr("new"))
        command = [sys.executable, "-m", "coterie", "status", "--endpoints", cluster.endpoints[0]]
        status = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
        assert "refuses the login" in status and "secret" not in status + get("/metrics")
        assert 'coterie_store_up{node="node1"} 0.0' in get("/metrics?format=prometheus")

        cluster.restart(0)  # The new homes cannot even fence the store.
        until(lambda: http_request(cluster.http[0], "GET", "/health").status == 200, "its start")
        until(lambda: "login" in store()["failure"], "a refused login")
        # The read goes first: a write that is sent on the old connection is indeterminate.
        all_refused(lambda: far.get("new"))
        all_refused(lambda: far.set("new", b"9"))
        server.client.config_set("requirepass", "secret")
        assert cache.incr("new") == 2
        until(lambda: store()["up"], "the end of the fault")


def test_a_dirty_line_is_written_back_to_redis(clients: list[coterie.Client]) -> None:
    owner, other = clients[0].cache("back", near=4, write_back=True), clients[1].cache("back")
    until(lambda: (owner.set("k", b"0"), owner.set("k", b"5"))[1] == 0, "a local write")
    assert other.incr("k") == 6
    owner.flush()
    assert owner["k"] == b"6"


def test_calls_wait_for_a_redis_restart():
    with (
        redis_server(append=True) as server,
        new_cluster(1, store=server.url) as cluster,
        cluster.client(timeout=40) as client,
        ThreadPoolExecutor(6) as pool,
    ):
        far, near, rows = client.cache("c"), client.cache("d", near=5), {"a": b"1", "b": b"2"}
        far.set_many(rows)
        client.cache("d").set_many(rows)
        server.kill()
        calls = [
            pool.submit(far.get, "a"),
            pool.submit(near.get, "b"),
            pool.submit(far.get_many, rows),
            pool.submit(len, far),
            pool.submit(sorted, far),
            pool.submit(client.cache("e").incr, "n"),
        ]

        def failed_tasks():
            with urlopen(cluster.http[0] + "/metrics?format=prometheus") as response:
                lines = response.read().decode().splitlines()
            return sum(float(line.split()[-1]) for line in lines if 'outcome="no_store"' in line)

        until(lambda: failed_tasks() > 50, "several retries")
        server.start()
        assert [call.result() for call in calls] == [b"1", b"2", rows, 2, ["a", "b"], 1]


@pytest.mark.parametrize("step", ["latest directories", "recover"])
def test_nodes_from_an_older_copy_are_refused_with_a_step_that_works(redis, tmp_path, step):
    @contextlib.contextmanager
    def cache_in(directory, timeout=30):
        with (
            new_cluster(1, data_dir=tmp_path / directory, store=redis.url) as cluster,
            cluster.client(timeout=timeout) as client,
        ):
            yield client.cache("c")

    with cache_in("latest") as cache:
        cache["k"] = b"first"
    shutil.copytree(tmp_path / "latest", tmp_path / "copy")
    with cache_in("latest") as cache:
        for _ in range(20):
            cache["k"] = b"last"
    with cache_in("copy", timeout=5) as cache:
        for call in (lambda: cache.get("k"), lambda: cache.set("k", b"ignored")):
            with pytest.raises(coterie.Unavailable, match=f"newer than the nodes.*{step}"):
                call()
    if step == "recover":
        command = ["recover", tmp_path / "copy", "--data", tmp_path / "recovered"]
        command += ["--nodes", "1", "--port", str(free_base())]
        subprocess.run([sys.executable, "-m", "coterie", *command], check=True)
    with cache_in("recovered" if step == "recover" else "latest") as cache:
        # The copy's log may still hold its last write.
        assert cache.get("k") in ((None, b"first") if step == "recover" else (b"last",))
        cache["k"] = b"new"
        assert cache["k"] == b"new"
