"""A caller that waits for a result sleeps until a watch wakes it."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor

import dramatiq
import pytest
from celery import Celery
from taskiq import TaskiqResult
from taskiq.exceptions import TaskiqResultTimeoutError

import coterie
from coterie.clients.cache.cache import AsyncCache
from coterie.clients.cache.watching import EntryWatcher
from coterie.clients.contrib import dramatiq as dramatiq_adapter
from coterie.clients.contrib import taskiq as taskiq_adapter
from coterie.clients.contrib._shared import changes
from coterie.clients.core.cache.plugin import PLUGIN

from support.processes import DEADLINE_S, until

pytestmark = pytest.mark.slow

IDLE_S = 0.7


@pytest.fixture(scope="module")
def cluster():
    with coterie.LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture
def url(cluster, monkeypatch):
    monkeypatch.setattr(changes, "REREAD_S", 3600)
    return f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"


@pytest.fixture
def reads(monkeypatch):
    keys, read_call = [], AsyncCache._read_call
    monkeypatch.setattr(AsyncCache, "_read_call", lambda *a: keys.append(a[1]) or read_call(*a))
    return keys


def watched_keys(cache):
    return cache._channel.driver.plugins[PLUGIN]._watches._keys


def woken(wait, store, reads):
    """Return the result of `wait`, which must not read while nothing changes."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait)
        until(lambda: reads, "the first read")
        with pytest.raises(TimeoutError):
            waiting.result(IDLE_S)
        idle_reads = len(reads)
        store()
        result = waiting.result(DEADLINE_S / 2)
    assert idle_reads <= 2  # one for each cache
    return result


@pytest.mark.parametrize("is_earlier", [False, True], ids=["current", "earlier release"])
def test_celery(url, reads, is_earlier):
    backend = Celery(backend=url, set_as_current=False).backend
    key, value = backend.get_key_for_task("a"), backend.encode({"status": "SUCCESS", "result": 7})
    cache = backend._caches.kept if is_earlier else backend._caches.recent
    meta = woken(
        lambda: backend.wait_for("a", DEADLINE_S), lambda: cache.set(key, value.encode(), 9), reads
    )
    assert meta["result"] == 7
    until(lambda: not watched_keys(cache._cache), "the watches end")


def test_dramatiq(url, reads):
    backend = dramatiq_adapter.CoterieResultBackend(url)
    message = dramatiq.Message("q", "actor", (), {}, {})
    result = woken(
        lambda: backend.get_result(message, block=True, timeout=DEADLINE_S * 1000),
        lambda: backend.store_result(message, 7, 9_000),
        reads,
    )
    assert result == 7


def test_taskiq(url, reads):
    async def main():
        backend = taskiq_adapter.CoterieResultBackend(url)
        broker = taskiq_adapter.CoterieBroker(url).with_result_backend(backend)
        task = await broker.register_task(lambda: None, "nothing").kiq()
        with pytest.raises(TaskiqResultTimeoutError):
            await task.wait_result(timeout=0.05)
        reads.clear()
        waiting = asyncio.create_task(task.wait_result(0.01))
        done, _ = await asyncio.wait([waiting], timeout=IDLE_S)
        assert not done and len(reads) <= 2
        result = TaskiqResult(is_err=False, return_value=7, execution_time=0)
        await backend.set_result(task.task_id, result)
        assert (await asyncio.wait_for(waiting, DEADLINE_S)).return_value == 7
        await broker.shutdown()

    asyncio.run(main())


def test_a_value_from_before_the_watch_wakes_the_caller(url, client, name):
    cache = client.cache(name)
    with changes.Changes((cache, "absent")) as absent, changes.Changes((cache, "k")) as stored:
        cache["k"] = b""
        assert stored.wait(DEADLINE_S)
        assert not absent.wait(0.2)


def test_a_caller_reads_again_if_its_watch_is_refused_or_silent(url, client, name, monkeypatch):
    async def refuse(_):
        raise coterie.Unsupported("the upgrade is not finished")

    with monkeypatch.context() as patch, changes.Changes((client.cache(name), "k")) as refused:
        patch.setattr(EntryWatcher, "_read", refuse)
        assert refused.wait(DEADLINE_S) and refused.wait(DEADLINE_S)
    monkeypatch.setattr(changes, "REREAD_S", 0.05)
    with changes.Changes((client.cache(name), "k")) as silent:
        until(lambda: silent.wait(DEADLINE_S), "it is time to read")
