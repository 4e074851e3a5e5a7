"""Real workers in a queue's statistics: busy, between jobs, killed, and after a failover."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.http_client import http_request
from support.processes import until

pytestmark = pytest.mark.slow


def test_a_worker_counts_between_its_jobs(cluster, watcher):
    queue, done = watcher.queue("activity-loop"), threading.Event()
    queue.put_many([b"a"] * 10_000)

    def work():
        with cluster.client() as client:
            while not done.is_set():
                client.queue(queue.name).get(timeout=10).ack()

    with ThreadPoolExecutor() as pool:
        pool.submit(work)
        try:
            until(lambda: queue.stats()["acked"], "it has started")
            assert {queue.stats()["consumers"] for _ in range(200)} == {1}
        finally:
            done.set()


def test_a_handler_that_acks_first_counts_while_it_works(client, watcher):
    queue, done = watcher.queue("activity-early"), threading.Event()
    queue.put_many([b"a"] * 2)
    with client.queue(queue.name).consume(lambda message: (message.ack(), done.wait())):
        try:
            until(lambda: queue.stats()["oldest"] > 4, "the ack is no longer recent")
            stats = queue.stats()
            assert (stats["consumers"], stats["idle"], stats["leased"]) == (1, 0, 0)
        finally:
            done.set()


def test_an_http_worker_counts_while_it_holds_a_message(cluster, watcher):
    watcher.queue("activity-http").put(b"a")
    http_request(cluster.http[0], "POST", "/queue/activity-http/receive", {"timeout": 10})
    stats = watcher.queue("activity-http").stats()
    assert (stats["consumers"], stats["idle"], stats["running"]) == (1, 0, 1)
