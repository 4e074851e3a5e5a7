"""Topics on real nodes: both clients, the commands and HTTP."""

import asyncio
import http.client
import json
import os
import pickle
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

import coterie
from coterie import TopicMessage

from support import processes
from support.fixtures import path_name  # noqa: F401
from support.http_client import http_request
from support.processes import line, running, until, user_program


def test_a_subscription_is_active_when_it_returns(client, other, name):
    assert other.topic(name).publish(b"before") == 0
    with client.topic(name).subscribe() as messages:
        assert other.topic(name).publish(bytearray(b"hello")) == 1
        assert messages.get(timeout=5) == TopicMessage(b"hello", missed=False)
        for get in (messages.get_nowait, lambda: messages.get(timeout="20ms")):
            with pytest.raises(coterie.Empty):
                get()
    assert list(messages) == []
    until(lambda: other.topic(name).publish(b"") == 0, "the end of the subscription")


def test_asyncio_codecs_and_cancellation(cluster, name):
    async def main():
        async with cluster.async_client() as client:
            topic = client.topic(name, codec="json")
            awaited = await topic.subscribe()
            async with topic.subscribe() as messages:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(messages.get(), 0.01)
                await asyncio.gather(*(topic.publish({"n": n}) for n in range(2_500)))
                received = [await anext(messages) for _ in range(2_500)]
            assert received == [TopicMessage({"n": n}, False) for n in range(2_500)]
            assert (await awaited.get(timeout=5)).body == {"n": 0}
        assert [message async for message in awaited] == []

    asyncio.run(main())


def test_a_subscription_that_failed_to_start_does_not_pass_for_active(cluster, name):
    async def main():
        async with cluster.async_client() as client:
            subscription = client.topic(name).subscribe()
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await subscription
            with pytest.raises(coterie.CoterieError, match="not active"):
                await subscription

    asyncio.run(main())


def test_an_undecodable_message_counts_as_missed(client, name):
    with client.topic(name, codec="json").subscribe() as messages:
        for body in (b"{", b"1"):
            client.topic(name).publish(body)
        with pytest.raises(json.JSONDecodeError):
            messages.get(timeout=5)
        assert messages.get(timeout=5) == TopicMessage(1, missed=True)


def test_threads_keep_their_order(client, other, name):
    def publish(thread):
        for number in range(100):
            other.topic(name, codec="msgpack").publish([thread, number])

    with client.topic(name, codec="msgpack").subscribe() as messages, ThreadPoolExecutor(8) as pool:
        list(pool.map(publish, range(8)))
        received = [messages.get(timeout=5) for _ in range(800)]
    assert not any(message.missed for message in received)
    for thread in range(8):
        assert [m.body[1] for m in received if m.body[0] == thread] == list(range(100))


def test_limits_and_wrong_arguments(client, name):
    topic = client.topic(name)
    with topic.subscribe(max_bytes=1) as messages:
        topic.publish(bytes(1 << 20))
        assert messages.get(timeout=5) == TopicMessage(bytes(1 << 20), False)
        with pytest.raises(TypeError):
            pickle.dumps(messages)
    for error, call in (
        (coterie.TooLarge, lambda: topic.publish(bytes((1 << 20) + 1))),
        (TypeError, lambda: topic.publish("text")),
        (ValueError, lambda: topic.subscribe(max_length=0)),
        (coterie.BadName, lambda: client.topic("")),
    ):
        with pytest.raises(error):
            call()
    assert pickle.loads(pickle.dumps(topic)).name == name  # noqa: S301


def test_subscriptions_end_with_their_client_or_their_last_reference(cluster, other, name):
    client = cluster.client()
    client.topic(f"{name}/dropped").subscribe()
    until(lambda: other.topic(f"{name}/dropped").publish(b"") == 0, "the dropped one's end")
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(list, client.topic(name).subscribe())
        client.close()
        assert reading.result(5) == []
    assert other.topic(name).publish(b"") == 0


@contextmanager
def event_stream(url, name):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request("GET", f"/topic/{name}")
        with connection.getresponse() as response:
            assert response.headers["Content-Type"] == "text/event-stream"
            yield (json.loads(row[5:]) for row in response if row.startswith(b"data:"))


def test_http_publishes_and_streams_events(cluster, client, name):
    path = f"/topic/{name}"
    with event_stream(cluster.http[0], name) as events:
        for _ in range(2):
            key = {"Idempotency-Key": "k"}
            reply = http_request(cluster.http[1], "POST", path, "é\n\nx".encode(), headers=key)
            assert reply.json == {"subscribers": 1}
        client.topic(name).publish(b"\xff")
        assert next(events) == {"missed": False, "body": "é\n\nx"}
        assert next(events) == {"missed": False, "body_base64": "/w=="}
    assert http_request(cluster.http[0], "HEAD", path).status == 200
    until(lambda: client.topic(name).publish(b"") == 0, "the end of the stream's subscription")
    assert http_request(cluster.http[0], "GET", "/topic/%0A").status == 400


@pytest.mark.slow
def test_commands(cluster, name, tmp_path):
    endpoints = ("--endpoints", cluster.endpoints[0])
    with running("topic", "subscribe", name, "-n", 2, *endpoints, cwd=tmp_path) as subscriber:
        until((tmp_path / "output").read_text, "the subscription")
        published = processes.coterie("topic", "publish", name, "a", "b", *endpoints, cwd=tmp_path)
        assert published.stdout == "1\n1\n"
        assert subscriber.wait(30) == 0
    assert (tmp_path / "output").read_text() == f"subscribed to {name!r}\na\nb\n"
    arguments = ("topic", "subscribe", name, "--timeout", 0.1, *endpoints)
    assert processes.coterie(*arguments, cwd=tmp_path).returncode == 75


@pytest.mark.slow
def test_a_subscription_outlasts_a_full_outage(whole, name):
    with whole.client(timeout=1) as client, client.topic(name).subscribe() as messages:
        for node in range(3):
            whole.kill(node)
        with pytest.raises((coterie.Unavailable, coterie.Indeterminate)):
            client.topic(name).publish(b"lost")
        with pytest.raises(coterie.Unavailable):
            client.topic(name).subscribe()
        with whole.client(timeout=1) as late, pytest.raises(coterie.Unavailable):
            late.topic(name).publish(b"lost")
        for node in range(3):
            whole.restart(node)
        with whole.client(timeout=30) as other:
            until(lambda: other.topic(name).publish(b"after"), "the subscriber's return")
        assert messages.get(timeout=5) == TopicMessage(b"after", True)


STALLING = """
with c, c.topic({name!r}).subscribe() as messages:
    print("ready", flush=True)
    print(next(message.missed for message in messages if message.missed), flush=True)
"""


@pytest.mark.slow
def test_a_stopped_process_slows_nobody_and_learns_of_its_loss(cluster, client, other, name):
    with user_program(cluster.endpoints, STALLING.format(name=name)) as stalled:
        try:
            assert line(stalled) == "ready"
            os.kill(stalled.pid, signal.SIGSTOP)
            with client.topic(name).subscribe() as messages:
                for _ in range(60):
                    other.topic(name).publish(bytes(1 << 20))
                    assert not messages.get(timeout=5).missed
            os.kill(stalled.pid, signal.SIGCONT)
            until(lambda: other.topic(name).publish(b"") == 0, "the stalled process's end")
            assert line(stalled) == "True"
        finally:
            stalled.kill()
