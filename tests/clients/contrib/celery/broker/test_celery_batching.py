"""A busy Celery worker refills its prefetch window, and acknowledges, in batches."""

import uuid

from kombu import Connection, Queue

from coterie.clients.contrib.celery.broker import fetcher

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
