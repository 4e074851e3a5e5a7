"""Write-back caches against real nodes."""

import asyncio
import subprocess
import sys
import threading
import time
from unittest.mock import AsyncMock
from urllib.request import urlopen

import pytest

import coterie
from coterie.clients.cache import requests
from coterie.clients.runtime.threads import Waiter
from coterie.protocols.mesi.cacher import dirty
from coterie.protocols.placement.ring import partition_of

from support.processes import clean_environment, until

pytestmark = pytest.mark.slow


@pytest.fixture
def no_timer(monkeypatch):
    monkeypatch.setattr(dirty, "FLUSH_S", 3600.0)


@pytest.fixture(params=[{}, {"durable": False}], ids=["durable", "volatile"])
def caches(cluster, request):
    """An owner's cache, and a function that opens it in another client."""
    name = request.node.name.replace("[", "-").rstrip("]")
    with cluster.client() as one, cluster.client() as other:
        yield (
            one.cache(name, near=4, write_back=True, **request.param),
            lambda **options: other.cache(name, **options, **request.param),
        )


def modify(cache, value, key="k", **options):
    """Leave `value` in a dirty line, over a stored 0."""
    until(lambda: (cache.set(key, b"0"), cache.set(key, value, **options))[1] == 0, "a local write")


def test_every_read_sees_a_dirty_line(cluster, caches, no_timer):
    owner, other = caches
    reads = [
        lambda: other()["k"],
        lambda: other().get_many(["k", "x"])["k"],
        lambda: other(near=10)["k"],
        lambda: other().get_with_meta("k").value,
        lambda: dict(other().items())["k"],
        lambda: other().setdefault("k", b""),
        lambda: urlopen(f"{cluster.http[0]}/cache/{owner.name}/k").read(),
        lambda: owner["k"],
        lambda: owner.pop("k"),
    ]
    for number, read in enumerate(reads, 1):
        modify(owner, b"%d" % number)
        assert read() == b"%d" % number


def test_every_write_comes_after_a_dirty_line(caches, no_timer):
    owner, other = caches
    for writer in (owner, other()):
        modify(owner, b"5")
        assert writer.incr("k") == 6
        version = owner.set("k", b"0")
        modify(owner, b"7")
        assert writer.cas("k", b"8", version) is None
        modify(owner, b"9")
        entry = owner.get_with_meta("k")
        assert (entry.value, entry.state) == (b"9", "M")
        assert writer.cas("k", b"10", entry.version)
        modify(owner, b"11")
        assert writer.clear() == 1
        owner.flush()
        assert "k" not in owner and "k" not in other()


def test_a_dirty_line_survives_eviction_and_expires_with_its_ttl(caches, no_timer):
    owner, other = caches
    for key in "abcdefgh":
        modify(owner, key.encode(), key)
    assert owner.get_many(list("abcdefgh")) == {key: key.encode() for key in "abcdefgh"}
    modify(owner, b"brief", ttl=0.05)
    until(lambda: "k" not in owner and "k" not in other(), "the expiry")


def test_the_timer_cleans_the_line(caches):
    owner, _ = caches
    modify(owner, b"1")
    until(lambda: not owner._channel.driver.plugins["mesi"].has_dirty_lines(), "the write-back")


def test_a_task_that_never_suspends_loses_nothing(cluster):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            cache = client.cache("spin", near=4, write_back=True)
            while await cache.set("k", b"1"):
                pass
            end = time.monotonic() + 10
            while client._driver.plugins["mesi"].has_dirty_lines():
                assert await cache.get("k") == b"1" and time.monotonic() < end
            await cache.flush()

    asyncio.run(main())


PROGRAM = """
import asyncio, os, sys, coterie
from coterie.protocols.mesi.cacher import dirty
dirty.FLUSH_S = 3600
cache = coterie.Client(sys.argv[1:]).cache("exit", near=4, write_back=True)
cache["sync"] = b"old"
cache["sync"] = b"parent"
if not os.fork():
    cache["child"] = b"old"
    cache["child"] = cache["sync"]
    sys.exit()
os.wait()
other = coterie.AsyncClient(sys.argv[1:]).cache("exit", near=4, write_back=True)
async def main():
    for value in (b"old", b"new"):
        cache["sync"] = value
        await other.set("async", value)
asyncio.run(main())
"""


def test_dirty_lines_are_written_back_at_exit_but_not_by_a_forked_child(cluster):
    command = [sys.executable, "-c", PROGRAM, *cluster.endpoints]
    subprocess.run(command, env=clean_environment(), check=True, timeout=60)
    with cluster.client() as client:
        stored = dict(client.cache("exit").items())
    assert stored == {"sync": b"new", "async": b"new", "child": b"parent"}


def test_close_writes_back_to_a_new_home(whole, name, no_timer):
    home = whole.leader(partition_of(f"{name}/k", 12))
    with whole.client(timeout=30) as client:
        modify(client.cache(name, near=4, write_back=True), b"new")
        whole.kill(home)
    with whole.client(timeout=30) as client:
        assert client.cache(name)["k"] == b"new"


@pytest.mark.parametrize("options", [{}, {"near": 4, "write_back": True}], ids=["plain", "owner"])
@pytest.mark.parametrize("method", ["clear", "delete", "delete_many"])
def test_no_write_is_local_until_an_interrupted_one_is_given_up(
    cluster, name, monkeypatch, options, method
):
    """The interrupted write would overwrite it, whichever cache object has sent it."""
    arguments = {"clear": (), "delete": ("k",), "delete_many": (["k"],)}[method]
    with cluster.client() as client:
        owner = client.cache(name, near=4, write_back=True)
        second = client.cache(name, **options)
        second.set("k", b"")
        groups = range(1, client._driver.core.partitions + 1)
        monkeypatch.setattr(requests, "partitions", AsyncMock(return_value=groups))  # uses the loop
        modify(owner, b"old")
        resume = threading.Event()
        client._channel.thread._post(resume.wait, 10)  # a loop that has not had its turn yet
        try:
            with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
                patch.setattr(Waiter, "wait", interrupt)
                getattr(second, method)(*arguments)
            assert not owner._impl._set_locally("k", b"new", 0)
        finally:
            resume.set()
        owner.set("k", b"new")
        owner.flush()
        assert second["k"] == b"new"
        modify(owner, b"later")
        assert owner._impl._set_locally("k", b"last", 0)


def interrupt(waiter):
    raise KeyboardInterrupt


def test_small_nodes_get_large_values_written_through(cluster, name, monkeypatch):
    monkeypatch.setattr("coterie.clients.core.cache.near_writes.DIRTY_FACTOR", 0.001)
    with cluster.client() as client:
        cache = client.cache(name, near=10, write_back=True)
        until(lambda: cache.set("k", b"small") == 0, "a local write")
        assert cache.set("k", bytes(100_000)) > 0
