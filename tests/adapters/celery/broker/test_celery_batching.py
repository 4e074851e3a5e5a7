"""A busy Celery worker refills its prefetch window, and acknowledges, in batches."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from kombu import Connection, Queue

from coterie.clients.contrib.celery.broker import fetcher
from coterie.clients.core.queues.settlements import Settlements

from support.processes import until


def test_a_full_window_holds_acks_until_its_spare_share_is_free(cluster, monkeypatch):
    monkeypatch.setattr(fetcher, "BATCH_S", 600)
    monkeypatch.setattr(fetcher.Fetcher, "spare", 0.5)
    url, held = cluster.endpoints[0].replace("tcp", "coterie"), []

    def fill():
        while len(held) < 4:
            connection.drain_events(timeout=30)

    with Connection(f"{url}/{uuid.uuid4().hex}") as connection:
        for number in range(8):
            connection.Producer().publish(number, routing_key="q")
        queue = connection.transport.cluster.queue("q")
        with connection.Consumer([Queue("q")], on_message=held.append, prefetch_count=4) as one:
            settlements = one.channel._settlements
            fill()
            held.pop().ack()
            assert len(settlements._unsent) == 1
            held.pop().ack()
            fill()
            held.pop().ack()
            settlements.wait()
            assert queue.stats()["acked"] == 3
            monkeypatch.setattr(fetcher, "BATCH_S", 0.05)
            held.pop().ack()
            fill()
            held.pop().ack()
            until(lambda: queue.stats()["acked"] == 5, "the timer has sent the last ack")


def test_early_acks_of_one_turn_leave_together_before_their_threads_go_on(cluster, monkeypatch):
    url, held, batches = cluster.endpoints[0].replace("tcp", "coterie"), [], []

    def send(self, queue, automatic, requests, now, original=Settlements._send):
        batches.append(sum(len(request.rows) for request in requests))
        original(self, queue, automatic, requests, now)

    def ack(message):
        message.channel.ack_now(message.delivery_tag)
        return [size for size in batches if size]

    with Connection(f"{url}/{uuid.uuid4().hex}") as connection, ThreadPoolExecutor(4) as pool:
        for number in range(4):
            connection.Producer().publish(number, routing_key="q")
        with connection.Consumer([Queue("q")], on_message=held.append):
            while len(held) < 4:
                connection.drain_events(timeout=30)
            monkeypatch.setattr(Settlements, "_send", send)
            thread, resumed = connection.transport.cluster.client._thread, threading.Event()
            thread._post(resumed.wait, 30)
            seen = pool.map(ack, held)
            until(lambda: [step for step, _ in list(thread._inbox)].count(thread._send) == 4, "all")
            resumed.set()
            assert list(seen) == [[4]] * 4


@pytest.mark.timeout(60)
def test_a_closed_client_keeps_no_thread_waiting_for_a_send(cluster):
    with cluster.client() as client:
        client.queue("q").qsize()
    client._thread.send()
    assert not client._thread._inbox
