"""Who holds a lock when blocks move between threads, and what a deadlock leaves them."""

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import copy_context

import pytest

import coterie

from support.processes import DEADLINE_S, until


@pytest.fixture
def pool():
    pool = ThreadPoolExecutor(1)
    yield pool
    pool.shutdown(wait=False)


def in_request(pool, *call):
    """As a web framework calls sync code."""
    return pool.submit(copy_context().run, *call)


def dependency(lock):
    with lock as grant:
        yield grant


def stacked_dependency(lock):
    with ExitStack() as stack:
        yield stack.enter_context(lock)


def has_waiter(client, name):
    return any(lock.waiters for lock in client.locks(name) if lock.name == name)


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_the_next_request_on_a_pool_thread_waits(client, pool, name, kind):
    first, second = (dependency(getattr(client, kind)(name)) for _ in range(2))
    grant = in_request(pool, next, first).result()
    waiting = in_request(pool, next, second)
    until(lambda: waiting.done() or has_waiter(client, name), "it waits")
    assert not waiting.done()
    next(first, None)
    assert waiting.result(DEADLINE_S).token > grant.token
    next(second, None)
    assert not client.locks(name)


def test_a_copied_context_inside_a_block_is_nested(client, name):
    with client.rlock(name) as grant:
        assert copy_context().run(list, dependency(client.rlock(name))) == [grant]
        with pytest.raises(coterie.Deadlock):
            copy_context().run(next, dependency(client.lock(name, timeout=DEADLINE_S)))


def reenters(lock):
    if entered := lock.acquire(blocking=False):
        lock.release()
    return entered


async def in_a_task(function, *arguments):
    return function(*arguments)


def test_the_main_thread_reenters_in_any_context(client, name):
    lock = client.rlock(name)
    with asyncio.Runner() as runner, lock:
        assert runner.run(in_a_task(reenters, lock))
        with pytest.raises(coterie.Deadlock):
            runner.run(in_a_task(next, dependency(client.lock(name, timeout=DEADLINE_S))))
    asyncio.run(in_a_task(lock.acquire))
    assert reenters(lock) and asyncio.run(in_a_task(reenters, lock))
    lock.release()
    assert not lock.locked()


def test_the_main_thread_reenters_under_a_task_of_a_stopped_loop(client, name):
    """As a sync fixture does under one of anyio's async fixtures."""

    async def fixture():
        with client.rlock(name):
            await asyncio.Event().wait()

    with asyncio.Runner() as runner:
        task = runner.run(in_a_task(asyncio.create_task, fixture()))
        assert client.locks(name) and reenters(client.rlock(name)) and not task.done()


@pytest.mark.slow
def test_a_thread_that_waits_long_for_its_own_rlock_says_why(client, pool, name, caplog):
    first = dependency(client.rlock(name))
    in_request(pool, next, first).result()
    waiting = in_request(pool, list, dependency(client.rlock(name)))
    until(lambda: f"{name!r}, which it took itself" in caplog.text, "the warning")
    first.close()
    assert waiting.result(DEADLINE_S)


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_a_sync_wait_for_a_task_of_the_blocked_loop_is_a_deadlock(client, name, kind):
    async def request():
        with getattr(client, kind)(name):
            await asyncio.sleep(0)

    async def serve():
        return await asyncio.gather(request(), request(), return_exceptions=True)

    first, second = asyncio.run(serve())
    assert first is None and isinstance(second, coterie.Deadlock)


@pytest.mark.parametrize("block", [dependency, stacked_dependency])
def test_each_reader_of_one_lock_object_releases_its_own_grant(client, pool, name, block):
    lock = client.lock(name, shared=True)
    readers = [block(lock) for _ in range(3)]
    grants = [in_request(pool, next, reader).result() for reader in readers]
    for place in (1, 0, 2):
        grants[place].ensure_held()
        in_request(pool, list, readers[place]).result()
    assert not lock.locked()


def test_a_victim_at_a_condition_does_not_release_the_notifier(client, pool, name):
    def wait():
        with client.lock(f"{name}/outer"), condition:
            waiting.set()
            condition.wait()

    condition, waiting = client.condition(client.lock(f"{name}/inner")), threading.Event()
    with client.lock(f"{name}/older"):
        waiter = pool.submit(wait)
        assert waiting.wait(DEADLINE_S)
        with condition as grant:
            condition.notify()
            with client.lock(f"{name}/outer"):
                assert isinstance(waiter.exception(DEADLINE_S), coterie.Deadlock)
                grant.ensure_held()


def test_an_ended_block_keeps_no_local_variable_alive(client, name):
    def request(resource):
        with client.lock(name) as grant:
            yield grant

    resource = threading.Event()
    reference = weakref.ref(resource)
    (grant,) = request(resource)
    del resource
    gc.collect()
    assert grant and reference() is None


def test_a_generators_block_encloses_what_it_calls_on_another_thread(client, pool, name):
    def stream():
        with client.rlock(name) as grant:
            yield
            with pytest.raises(coterie.Deadlock):
                next(dependency(client.lock(name, timeout=DEADLINE_S)))
            yield list(dependency(client.rlock(name))) == [grant]

    parts = stream()
    in_request(pool, next, parts).result()
    assert list(parts) == [True] and not client.locks(name)


def test_an_rlocks_block_that_released_early_leaves_the_next_holder_alone(client, pool, name):
    lock = client.rlock(name)
    with pytest.raises(RuntimeError, match="un-acquired"), lock:
        lock.release()
        assert pool.submit(lock.acquire).result()
    assert lock.locked()
    pool.submit(lock.release).result()


if hasattr(asyncio, "eager_task_factory"):

    @pytest.mark.parametrize("kind", ["lock", "rlock"])
    def test_an_eager_task_waits_for_the_generator_that_started_it(cluster, name, kind):
        async def child(lock):
            async with lock as grant:
                return grant.token

        async def stream(lock):
            async with lock as grant:
                yield grant.token, asyncio.create_task(child(lock))

        async def main():
            asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
            async with asyncio.timeout(DEADLINE_S), cluster.async_client() as client:
                ((token, task),) = [part async for part in stream(getattr(client, kind)(name))]
                assert await task > token

        asyncio.run(main())
