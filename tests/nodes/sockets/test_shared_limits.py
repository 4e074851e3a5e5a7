"""A real node at its shared limits: warnings, refusals, deletions and a starting Celery worker."""

import asyncio
import itertools
import resource
import subprocess
import sys

import pytest

import coterie
from coterie.nodes.admin.status import collect, summary
from coterie.protocols.limits import catalog
from coterie.protocols.queue.state.records import QUEUES_MAX

from support.clusters import new_cluster
from support.processes import until
from support.users import User, run

pytestmark = pytest.mark.slow

WORKER = """
import os, sys, celery, coterie.clients.contrib.celery
from celery.signals import worker_ready
app = celery.Celery("shop", broker=sys.argv[1], backend=sys.argv[1])
@app.task(name="leave", ignore_result=True)
def leave(): os._exit(42)
@worker_ready.connect
def send_after_making_room(**_):
    app.control.purge()
    leave.delay()
app.worker_main(["--quiet", "worker", "-P", "solo"])
"""


def fill(write, sizes=(50_000, 2_000, 1)):
    keys = map(str, itertools.count())
    for size in sizes:
        with pytest.raises(coterie.Full) as refusal:
            while True:
                write(next(keys), bytes(size))
    return str(refusal.value)


def test_a_worker_starts_and_deletions_work_at_the_limits():
    env = {
        f"COTERIE_{name}_BYTES": "2MiB" for name in ("CACHE_MEMORY", "QUEUE_MEMORY", "QUEUE_DISK")
    }

    async def create_queues():
        async with cluster.async_client(timeout=60) as client:
            names = (f"shop.reply-{number}" for number in range(QUEUES_MAX - 1))
            await asyncio.gather(*(client.queue(name).pause() for name in names))

    with new_cluster(1, env=env, partitions=1) as cluster, cluster.client(timeout=60) as client:
        results, tasks = client.cache("shop.celery.results"), client.queue("shop.celery")
        assert "'shop.celery.results' holds" in fill(results.set)
        assert "'shop.celery' holds" in fill(lambda _, body: tasks.put(body, delay="1d"))
        asyncio.run(create_queues())
        with pytest.raises(coterie.Busy, match=r"prefix 'shop\.' holds 4096: delete some"):
            client.queue("shop.reply-9999").put(b"")
        text = summary(collect(cluster.endpoints))
        for limit in (catalog.CACHE_MEMORY, catalog.QUEUE_DISK, catalog.QUEUES):
            assert limit.step in text and f"{limit.user} 'shop." in text
        url = cluster.endpoints[0].replace("tcp", "coterie") + "/shop"
        worker = subprocess.run(
            [sys.executable, "-c", WORKER, url], capture_output=True, timeout=90
        )
        assert worker.returncode == 42 and b"ERROR" not in worker.stderr, worker.stderr.decode()
        assert results.clear() and client.queue("shop.reply-0").delete()


def test_only_its_readers_see_the_largest_user():
    with new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": "1MiB"}, keys=True) as cluster:
        owner, other = User(cluster, "cache:secret:write"), User(cluster, "cache:blog:write")
        with owner.client() as client:
            assert "'secret' holds" in fill(client.cache("secret").set)
        with other.client() as client:
            assert "another user's cache" in fill(client.cache("blog").set)
        for path in ("/api/cluster", "/metrics", "/metrics?format=prometheus"):
            shown, hidden = (str(user.http("GET", path).body) for user in (owner, other))
            assert "secret" in shown and "secret" not in hidden
            assert catalog.CACHE_MEMORY.step in hidden
        for limit in vars(catalog).values():
            if isinstance(limit, catalog.Limit):
                assert f'coterie_limit_used_ratio{{limit="{limit.name}"' in hidden


def test_fences_and_settings_are_deleted():
    with new_cluster(1, keys=True) as cluster, cluster.client() as client:
        for name in ("orders/1", "orders/2", "orders/3", "report"):
            client.fence(name).check(5)
        with User(cluster, "lock:orders/1:write").client() as limited:
            with pytest.raises(coterie.PermissionDenied):
                limited.fence("orders/1").delete(prefix=True)
            assert [limited.fence("orders/1").delete() for _ in range(2)] == [1, 0]
        assert run(cluster, "locks", "delete-fence", "orders/", "--prefix").stdout == "2\n"
        with pytest.raises(coterie.StaleToken):
            client.fence("orders/2").check(4)

        pages = client.cache("pages", durable=False, near=10)
        pages["k"] = b"v"
        assert pages["k"] and pages.delete_settings() and not client.caches()
        assert not pages.delete_settings()
        assert pages.get("k") is None and not client.caches()[0].durable
        run(cluster, "cache", "delete-settings", "pages")
        assert client.cache("pages", durable=True).set("k", b"v")


@pytest.mark.timeout(600)
def test_runaway_writers_get_full_under_a_cap_of_1_gib():
    def cache_limit():
        report = collect(cluster.endpoints).nodes[0][2]
        return report.mesi.memory.default_limit_bytes

    with new_cluster(1) as cluster, cluster.client(timeout=60) as client:
        resource.prlimit(cluster.pid(0), resource.RLIMIT_AS, (1 << 30, 1 << 30))
        until(lambda: cache_limit() < 1 << 30, "the node has seen its cap")
        cache = client.cache("runaway")
        fill(lambda key, value: cache.set_many({f"{key}/{n}": value for n in range(50)}), [20_000])
        assert client.caches()[0].bytes > 450 << 20
        for number in range(100):
            client.cache("pages", durable=False)[str(number)] = bytes(1_000_000)
            client.queue(f"mail{number % 24}").put_many([bytes(50_000)] * 20)
        client.cache("logins")["k"] = b"v"
        assert client.cache("logins")["k"] == b"v" and cache.clear()
        cache["k"] = bytes(1_000_000)
