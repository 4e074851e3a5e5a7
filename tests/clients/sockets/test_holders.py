"""Who holds a lock when blocks move between threads, and what a deadlock leaves them."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

import coterie

from support.processes import DEADLINE_S, until
from support.releases import ROOT, Installation

STYLES = {
    "mixed": "thread stack generator pool pool task task child_task",
    "pools": "pool",
    "bare pools": "bare_pool bare_pool thread",
    "greenlets": "greenlet greenlet stack generator",
}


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


def has_waiter(client, name):
    return any(lock.waiters for lock in client.locks(name) if lock.name == name)


def check_random_programs(cluster, directory, name, styles, seed):
    script, endpoints = ROOT / "tests/support/random_programs.py", ",".join(cluster.endpoints)
    output = Installation(directory).run("-P", script, endpoints, name, seed, *styles.split())
    report = json.loads(output)
    assert report["violations"] == []
    assert {"lock", "shared", "permit", "message", "abandoned"} <= set(report["counts"])
    assert ("deadlock" in report["counts"]) == (styles != "pool")


@pytest.mark.slow
def test_random_programs(cluster, tmp_path, name):
    check_random_programs(cluster, tmp_path, name, STYLES["mixed"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("styles", STYLES)
def test_more_random_programs(cluster, tmp_path, name, styles, seed):
    check_random_programs(cluster, tmp_path, name, STYLES[styles], seed)


def test_a_victim_keeps_its_lock_until_its_block_ends(cluster, pool, name):
    def older():
        with client.lock(f"{name}/a"):
            meet.wait()
            meet.wait()
            with client.lock(f"{name}/b"):
                pass

    meet = threading.Barrier(2, timeout=DEADLINE_S)
    with cluster.client() as client:
        other = pool.submit(older)
        meet.wait()
        with client.lock(f"{name}/b") as grant:
            meet.wait()
            until(lambda: has_waiter(client, grant.name), "the other waits")
            for _ in range(2):
                with pytest.raises(coterie.Deadlock), client.lock(f"{name}/a"):
                    pass
            with client.lock(f"{name}/c"):
                assert has_waiter(client, grant.name) and not grant.lost
        other.result(DEADLINE_S)
        until(lambda: not client.locks(name), "nothing is held")


def test_a_block_that_loses_an_upgrade_keeps_the_lock_shared(cluster, pool, name):
    with cluster.client() as client:
        first, second = client.lock(name, shared=True), client.lock(name, shared=True)
        pool.submit(first.__enter__).result()
        with second as grant:
            upgrade = pool.submit(first.upgrade)
            until(lambda: any(wait.name == name for wait in client.wait_graph()), "it waits")
            with pytest.raises(coterie.Deadlock):
                second.upgrade()
            assert len(client.locks(name)[0].holders) == 2 and not grant.lost
        assert upgrade.result(DEADLINE_S).mode == "exclusive"
        first.release()
        until(lambda: not client.locks(name), "nothing is held")


@pytest.mark.parametrize("is_generator", [True, False])
@pytest.mark.parametrize("kind", ["lock", "rlock", "semaphore", "election"])
def test_a_stale_block_does_not_release_the_next_holder(client, pool, name, kind, is_generator):
    def enter():
        if not is_generator:
            in_request(pool, shared.__enter__).result()
            return lambda: shared.__exit__(None, None, None)
        block = dependency(shared)
        in_request(pool, next, block).result()
        return lambda: list(block)

    shared = getattr(client, kind)(name)
    leave_stale = enter()
    client._driver.core.session.lost = True
    leave_next = enter()
    with pytest.raises(coterie.LockLost):
        in_request(pool, leave_stale).result()
    assert shared.leader() if kind == "election" else shared.locked()
    in_request(pool, leave_next).result()


def test_unknown_code_never_gets_the_token_of_a_stale_blocks_successor(client, pool, name):
    lock = client.lock(name)
    first, second = dependency(lock), dependency(lock)
    stale = in_request(pool, next, first).result()
    client._driver.core.session.lost = True
    successor = in_request(pool, next, second).result()
    assert lock.lost and lock.token == stale.token
    first.close()
    assert lock.token == successor.token
    second.close()


def test_a_block_and_a_transaction_that_both_upgrade_deadlock(cluster, pool, name):
    name = name.ljust(255, "x")
    with cluster.client() as client, client.transaction() as transaction:
        transaction.lock(name, shared=True)
        lock = client.lock(name, shared=True)
        with pytest.raises(coterie.Deadlock), lock:
            upgrade = pool.submit(transaction.lock, name)
            lock.upgrade(DEADLINE_S)
        assert upgrade.result(DEADLINE_S).mode == "exclusive"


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
