"""Celery acks a task whatever becomes of it, and the queue must know that."""

import uuid

import kombu
import pytest

import coterie.clients.contrib.celery  # noqa: F401
from coterie.clients.queues.diagnosis import diagnose

from support.processes import until


@pytest.mark.parametrize("no_ack", [False, True])
def test_acks_do_not_make_a_queue_healthy(cluster, no_ack):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
    with kombu.Connection(url) as connection, connection.SimpleQueue("mail", no_ack) as simple:
        simple.put("task")
        queue = connection.transport.cluster.queue("mail")
        message = simple.get(timeout=30)
        if not no_ack:
            message.ack()
        until(lambda: queue.stats()["acked"], "the ack is stored")
        found = diagnose(queue._get_stats())
    assert (found.state, found.tone) == ("outcome unknown", "neutral")
