"""Topics on real nodes: both clients, the commands and HTTP."""

import asyncio
import base64
import http.client
import json
import time
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

from coterie import Busy, TopicMessage
from coterie.clients.core.topics.records import Subscriber
from coterie.nodes.gateway import server, shared_topics
from coterie.nodes.gateway.http.event_source import PART_BYTES
from coterie.nodes.gateway.routes import topics
from coterie.protocols.allowances import Allowance

from support.fixtures import path_name  # noqa: F401
from support.http_client import http_request
from support.own_gateway import at_own_gateway
from support.processes import until


def test_metrics(cluster, client, name):
    with client.topic(name).subscribe():
        client.topic(name).publish(b"")
        url = cluster.http[cluster.leader(client._driver.core.group_of(name))]
        text = http_request(url, "GET", "/metrics?format=prometheus").body.decode()
    named = [row for row in text.splitlines() if name in row]
    assert {row.partition("{")[0]: float(row.split()[-1]) for row in named} == {
        "coterie_topics_subscribers": 1,
        "coterie_topics_published_total": 1,
        "coterie_topics_delivered_total": 1,
        "coterie_topics_dropped_total": 0,
    }


@contextmanager
def event_stream(url, name):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request("GET", f"/topic/{name}")
        with connection.getresponse() as response:
            assert response.headers["Content-Type"] == "text/event-stream"
            yield (json.loads(row[5:]) for row in response if row.startswith(b"data:"))


@pytest.mark.parametrize("size", [0, 1, PART_BYTES, PART_BYTES + 1, 200_000])
@pytest.mark.parametrize("unit", [b"\0", 'a€"\n😀x'.encode(), b"\xff"])
def test_an_event_is_encoded_in_small_parts(unit, size):
    body = unit * -(-size // len(unit))
    parts = list(topics._event(TopicMessage(body, True)))
    assert max(map(len, parts)) < 100_000
    row, end = b"".join(parts).split(b"\n", 1)
    if b"\xff" in body:
        expected = {"body_base64": base64.b64encode(body).decode()}
    else:
        expected = {"body": body.decode()}
    assert json.loads(row.removeprefix(b"data: ")) == {"missed": True, **expected} and end == b"\n"


def test_event_streams_share_a_subscription(cluster, client, name, monkeypatch):
    def check(url):
        with event_stream(url, name) as first:
            client.topic(name).publish(b"a")
            assert next(first)["body"] == "a"
            with event_stream(url, name) as second:
                client.topic(name).publish(b"b")
                assert next(first) == next(second) == {"missed": False, "body": "b"}
            client.topic(name).publish(b"c")
            assert next(first) == {"missed": False, "body": "c"}
        until(lambda: client.topic(name).publish(b"") == 0, "the end of the subscription")

    buffered = []
    add = Subscriber.add
    monkeypatch.setattr(Subscriber, "add", lambda *args: (buffered.append(args[1]), add(*args)))
    at_own_gateway(cluster.endpoints, check)
    assert buffered.count(b"b") == 1


def test_a_stream_that_is_behind_or_has_a_gap_is_flagged_alone(monkeypatch):
    async def main():
        recent = shared_topics.Recent(None, "t")
        slow, fast = shared_topics.Reader(recent), shared_topics.Reader(recent)
        for body, gaps, missed in ((b"a", 0, False), (b"b", 0, False), (b"c", 1, True)):
            recent.add(body, gaps)
            assert await fast.get(0) == TopicMessage(body, missed)
        assert await fast.get(0) is None
        assert await slow.get(0) == TopicMessage(b"b", True)

    monkeypatch.setattr(shared_topics, "BUFFER_LENGTH", 2)
    asyncio.run(main())


def test_the_quietest_topics_give_up_their_buffers_and_flag_the_loss():
    async def main():
        buffers = shared_topics.StreamBuffers(Allowance(2_500))
        topics = [shared_topics.Recent(None, name, buffers) for name in "abc"]
        readers = [shared_topics.Reader(recent) for recent in topics]
        for recent in topics:
            recent.add(bytes(1_000), 0)
        assert [len(recent.kept.buffer) for recent in topics] == [0, 1, 1]
        topics[0].add(b"next", 0)
        assert await readers[0].get(0) == TopicMessage(b"next", True)

    asyncio.run(main())


def test_the_values_that_streams_are_sending_are_bounded():
    buffers, shared = shared_topics.StreamBuffers(Allowance(150_000)), bytes(100_000)
    with buffers.hold(shared), buffers.hold(shared), buffers.hold(b"small"), pytest.raises(Busy):
        buffers.hold(bytes(100_001)).__enter__()
    with buffers.hold(bytes(100_001)), buffers.hold(bytes(40_000)):
        pass


def test_event_streams_are_limited(cluster, name, monkeypatch):
    def check(url):
        with event_stream(url, name):
            assert http_request(url, "GET", f"/topic/{name}").status == 429
            assert http_request(url, "GET", "/api/cache/watch?name=a&key=b").status == 429
        until(lambda: http_request(url, "HEAD", f"/topic/{name}").status == 200, "room")

    monkeypatch.setattr(server, "STREAMS_MAX", 1)
    at_own_gateway(cluster.endpoints, check)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "stop", "pause"])
def test_a_quiet_subscription_returns_after_a_failover(whole, client, other, name, fault):
    with client.topic(name).subscribe() as messages:
        other.topic(name).publish(b"before")
        assert messages.get(timeout=5) == TopicMessage(b"before", False)
        getattr(whole, fault)(whole.leader(client._driver.core.group_of(name)))
        started = time.monotonic()
        until(lambda: other.topic(name).publish(b"after"), "the subscriber's return")
        assert messages.get(timeout=5) == TopicMessage(b"after", True)
        assert time.monotonic() - started < 3  # sooner than a renewal would tell it
        other.topic(name).publish(b"next")
        assert messages.get(timeout=5) == TopicMessage(b"next", False)
