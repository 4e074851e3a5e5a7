"""`watch` in both clients, as a command and over HTTP, and `watch_locks` after a gap."""

import asyncio
import http.client
import json
import queue
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager
from itertools import islice
from urllib.parse import urlencode, urlsplit

import pytest

import coterie

from support.http_client import http_request
from support.processes import DEADLINE_S, until

pytestmark = pytest.mark.slow

SOON_S = 0.9
"""Less than a lease, and than the time in which a lost notification is noticed."""


@pytest.fixture(scope="module")
def cluster():
    with coterie.LocalCluster(1) as cluster:
        yield cluster


def follow(values):
    """Return a queue that a thread fills from the iterator."""
    seen = queue.Queue()
    threading.Thread(target=lambda: [seen.put(one) for one in values], daemon=True).start()
    return seen


MODES = [{}, {"durable": False}, {"near": 1}, {"near": 1, "consistency": "bounded"}]


@pytest.mark.parametrize("options", MODES, ids=str)
def test_a_watch_sees_each_kind_of_change_at_once(client, other, name, options):
    watched, written = client.cache(name, codec="json", **options), other.cache(name, codec="json")
    seen = follow(watched.watch("k"))
    assert seen.get(timeout=DEADLINE_S) is None
    many = {f"other{number}": 0 for number in range(40)}
    for change, value in [
        (lambda: written.set("k", 1), 1),
        (lambda: watched.set("k", 2), 2),
        (lambda: written.incr("k"), 3),
        (lambda: written.delete("k"), None),
        (lambda: written.set_many({**many, "k": 4}), 4),
        (written.clear, None),
        (lambda: written.add("k", 5, ttl=600), 5),
        (lambda: written.touch("k", 0.1), None),
        (lambda: written.set("k", 6), 6),
    ]:
        watched.get_many(many)  # overflows a near cache
        written.add("other", 0)
        assert seen.empty()
        change()
        assert seen.get(timeout=SOON_S) == value


def test_a_watch_sees_the_end_of_a_volatile_cache(client, name):
    cache = client.cache(name, durable=False)
    cache["k"] = b""
    seen = follow(cache.watch("k"))
    assert seen.get(timeout=DEADLINE_S) == b""
    cache.delete_settings()
    assert seen.get(timeout=SOON_S) is None


def test_a_watch_arrives_at_the_last_local_write(client, other, name):
    seen, values = follow(client.cache(name, codec="json").watch("k")), [-1]
    assert seen.get(timeout=DEADLINE_S) is None
    progress = other.cache(name, codec="json", near=10, write_back=True)
    for done in range(200):
        progress["k"] = done
    while values[-1] != 199:
        values.append(seen.get(timeout=DEADLINE_S))
    assert values == sorted(set(values))


def test_a_blocked_event_loop_delays_no_writer(cluster, other, name):
    async def main():
        async with cluster.async_client() as own:
            values = own.cache(name).watch("k")
            assert await anext(values) is None
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(values), 0.1)
            began = time.monotonic()
            for value in b"1", b"2":
                other.cache(name)["k"] = value
            assert time.monotonic() - began < SOON_S - 0.2
            assert await anext(values) == b"2"

    other.cache(name).delete("k")
    asyncio.run(main())


def test_a_watch_ends_with_its_client(cluster, threads, name):
    with cluster.client() as own:
        values = own.cache(name).watch("k")
        assert next(values) is None
        rest = threads.submit(list, values)
        with pytest.raises(coterie.BadName):
            own.cache(name).watch("")
    assert rest.result(DEADLINE_S) == []


def test_the_command_prints_each_value(cluster, client, name):
    endpoints = ",".join(cluster.endpoints)
    command = [sys.executable, "-Pm", "coterie", "cache", "watch", "--endpoints", endpoints]
    with subprocess.Popen([*command, "--json", "-n3", name, "k"], stdout=subprocess.PIPE) as run:
        try:
            lines = map(json.loads, run.stdout)
            assert next(lines) == {"value": None}
            client.cache(name)["k"] = b"on"
            assert next(lines) == {"value": "on"}
            client.cache(name)["k"] = b"\xff"
            assert list(lines) == [{"value_base64": "/w=="}]
            assert run.wait(DEADLINE_S) == 0
        finally:
            run.kill()


@contextmanager
def event_stream(url, name, key):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request("GET", "/api/cache/watch?" + urlencode({"name": name, "key": key}))
        with connection.getresponse() as response:
            assert response.headers["Content-Type"] == "text/event-stream"
            yield (json.loads(row[5:]) for row in response if row.startswith(b"data:"))


def test_http_streams_each_value(cluster, client, name):
    cache, url = client.cache(name), cluster.http[0]
    with event_stream(url, name, "a/b") as first, event_stream(url, name, "a/b") as second:
        assert next(first) == next(second) == {"version": 0, "value": None}
        version = cache.set("a/b", "é\n".encode() * 20_000)
        assert next(first) == next(second) == {"version": version, "value": "é\n" * 20_000}
        version = cache.set("a/b", b"\xff")
        assert next(first) == {"version": version, "value_base64": "/w=="}
    for query in "name=a", "key=a", "name=a&key=%0A":
        assert http_request(url, "GET", f"/api/cache/watch?{query}").status == 400


def test_a_lock_watch_reports_what_ended_in_a_gap(cluster, client, other, watcher, threads, name):
    stays, leaves, changes = (client.lock(f"{name}/{one}") for one in ("a", "b", "c"))
    for lock in stays, leaves, changes:
        lock.acquire()
    events = watcher.watch_locks(name)
    assert [event.kind for event in islice(events, 3)] == ["listed"] * 3
    with cluster.client(name="third") as third:
        threads.submit(third.lock(f"{name}/a").acquire)
        assert next(events).kind == "waiting"
    until(lambda: not client.locks(f"{name}/a")[0].waiters, "the wait is withdrawn")
    leaves.release()
    changes.release()
    other.lock(f"{name}/c").acquire()
    with client.transaction() as transaction:
        transaction.lock_all([f"unrelated/{number}" for number in range(600)])
    assert [(event.kind, event.name[-1], event.client) for event in islice(events, 5)] == [
        ("released", "b", "first"),
        ("released", "c", "first"),
        ("withdrawn", "a", "third"),
        ("listed", "a", "first"),
        ("listed", "c", "second"),
    ]
