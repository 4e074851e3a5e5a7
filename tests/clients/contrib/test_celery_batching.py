"""A busy Celery worker refills its prefetch window, and acknowledges, in batches."""

import uuid
from types import SimpleNamespace

from coterie.clients.contrib.celery import delivery
from coterie.protocols.queue.messages import ACK

from support.processes import until


def test_a_full_window_holds_acks_until_its_spare_share_is_free(cluster, monkeypatch):
    monkeypatch.setattr(delivery, "BATCH_S", 600)
    window, wakeup, held = delivery.Window(), delivery.Wakeup(), []
    window.limit, window.spare = 4, 0.5
    settlements = delivery.Settlements(SimpleNamespace(ongoing=False))

    def ack():
        settlements.add(held.pop(), ACK)
        window.add(-1)

    def holds(count):
        subscription.deliver_one()
        return len(held) == count

    with cluster.client() as client:
        queue = client.queue(uuid.uuid4().hex)
        queue.put_many([b""] * 6)
        subscription = delivery.Subscription(queue, window, wakeup, settlements, held.append, False)
        try:
            until(lambda: holds(4) and settlements._batches, "the window is full")
            ack()
            assert len(settlements._unsent) == 1 and window.used == 3
            ack()
            until(lambda: holds(4) and settlements._batches, "the window is full again")
            ack()
            settlements.wait()
            until(lambda: queue.stats()["leased"] == 3, "waiting has sent the last ack")
        finally:
            subscription.close()
            wakeup.close()
