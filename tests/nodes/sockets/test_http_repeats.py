"""A request with an Idempotency-Key takes effect once, whichever nodes get its copies."""

import uuid
from unittest.mock import AsyncMock

import pytest

from coterie.clients.cache.cache import AsyncCache
from coterie.clients.errors import Busy
from coterie.clients.queues.keyed import KeyedQueue

from support.fixtures import module_client  # noqa: F401
from support.http_client import http_request
from support.own_gateway import at_own_gateway


@pytest.fixture
def name():
    return uuid.uuid4().hex


def request(method, path, body=None, **headers):
    """Return a function that sends a copy to a node."""
    headers = {"Idempotency-Key": uuid.uuid4().hex, **headers}

    def send(url):
        reply = http_request(url, method, path, body, headers=headers)
        assert reply.status in (200, 201), reply
        return reply.json

    return send


@pytest.mark.slow
def test_a_put_that_lost_a_race_at_first_is_written_once(cluster, nodes, client, name, monkeypatch):
    cache, send = client.cache(name), request("PUT", f"/cache/{name}/a", b"mine")
    cache["a"] = b"written after the gateway's read"
    with monkeypatch.context() as raced:
        raced.setattr(AsyncCache, "get", AsyncMock(return_value=None))
        at_own_gateway(cluster.endpoints, send)
    cache["a"] = b"later"
    send(nodes[0])
    assert cache["a"] == b"later"


def test_messages_whose_record_is_refused_return_uncounted(cluster, client, name, monkeypatch):
    queue = client.queue(name)
    queue.put(b"job")
    monkeypatch.setattr(KeyedQueue, "record", AsyncMock(side_effect=[(), Busy("overloaded")]))

    def receive(url):
        path, headers = f"/queue/{name}/receive", {"Idempotency-Key": name}
        assert http_request(url, "POST", path, {"timeout": 5}, headers=headers).status == 429
        assert queue.get(timeout=5).deliveries == 1

    at_own_gateway(cluster.endpoints, receive)
