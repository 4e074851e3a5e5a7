"""Real workers in a queue's statistics: busy, between jobs, killed, and after a failover."""

import asyncio
import socket
import threading
from contextlib import closing

import pytest

from coterie.clients.contrib.celery.broker import delivery
from coterie.clients.contrib.celery.broker.fetcher import Fetcher
from coterie.protocols.queue.messages import Activity, GetActivity

from support.clusters import new_cluster
from support.processes import line, until, user_program

pytestmark = pytest.mark.slow


def workers(cluster, name):
    async def read():
        async with cluster.async_client() as client:
            return await client.queue(name)._request(GetActivity(name), Activity)

    return {(row.name, row.address, row.consumers) for row in asyncio.run(read()).workers}


def test_a_killed_worker_keeps_its_name_but_no_longer_counts(cluster, watcher):
    queue = watcher.queue("activity-killed", visibility=600)
    queue.put_many([b"a"] * 50)
    source = (
        f"held = [c.queue({queue.name!r}).get() for _ in range(40)]\nprint(flush=True)\ninput()"
    )
    with user_program(cluster.endpoints, source) as process:
        try:
            line(process)
            assert queue.stats()["consumers"] == 1
        finally:
            process.kill()
    until(lambda: not queue.stats()["consumers"], "the leader sees the connection close")
    name = f"{socket.gethostname()}-{process.pid}"
    assert workers(cluster, queue.name) == {(name, "127.0.0.1", 0)}


def test_a_celery_worker_counts_on_a_queue_that_it_never_had_room_for(client):
    queue = client.queue("activity-no-room")
    queue.put(b"a")
    with closing(delivery.Wakeup()) as wakeup:
        fetcher = Fetcher(client._channel, wakeup, delivery.Settlements(None), no_ack=False)
        fetcher.set_limit(1), fetcher.set_unacked(1)
        fetcher.add("tag", queue, None, None)
        assert not fetcher.deliver_one()
        until(lambda: queue.stats()["consumers"] == 1, "it reports")
        fetcher.remove("tag")
    until(lambda: not queue.stats()["consumers"], "it has left")


def test_busy_workers_and_their_jobs_outlast_a_failover():
    done = threading.Event()
    with new_cluster() as cluster, cluster.client(name="w") as worker, cluster.client() as client:
        queue = client.queue("q", visibility=3)
        queue.put_many([b"a"] * 9)
        with (
            worker.queue("q").consume(lambda _: done.wait()),
            worker.queue("q").consume(lambda _: done.wait()),
        ):
            try:
                until(lambda: queue.stats()["longest"] > 2, "the leases have been extended")
                cluster.kill(cluster.leader(queue.stats()["partition"]))
                stats = queue.stats()
                assert (stats["consumers"], stats["idle"], stats["running"]) == (2, 0, 2)
                assert stats["longest"] > 2
                until(lambda: workers(cluster, "q") == {("w", "127.0.0.1", 2)}, "it is named")
            finally:
                done.set()
