"""Locks by the asynchronous and the synchronous client against real nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from typing import Any

import pytest

import coterie

from support.processes import DEADLINE_S, eventually, until


@asynccontextmanager
async def two(
    cluster: coterie.LocalCluster,
) -> AsyncIterator[tuple[coterie.AsyncClient, coterie.AsyncClient]]:
    async with cluster.async_client() as one, cluster.async_client() as another:
        yield one, another


async def waiting(client: coterie.AsyncClient, name: str) -> int:
    return sum(len(lock.waiters) for lock in await client.locks(name))


def test_tokens_rise(client: coterie.Client, other: coterie.Client, name: str) -> None:
    tokens = []
    for turn in range(20):
        with (client, other)[turn % 2].lock(name) as grant:
            tokens.append(grant.token)
    assert all(before < after for before, after in pairwise(tokens))


def test_with_raises_timeout_by_the_locks_own_bound(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    with client.lock(name):
        late = pytest.raises(coterie.Timeout, match=r"was not acquired within 0\.05 s")
        with late, other.lock(name, timeout=0.05):
            pytest.fail("two holders")
        until(lambda: client.locks(name)[0].waiters == [], "the wait is withdrawn")


def test_the_locks_timeout_is_the_default_of_its_waits(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    lock, reader = other.lock(name, timeout=0.02), other.lock(name, shared=True, timeout=0.02)
    with client.lock(name, shared=True):
        assert not lock.acquire() and not lock.acquire(blocking=False)
        assert not other.condition(lock).acquire() and not threading.Condition(lock).acquire()
        with reader, pytest.raises(coterie.Timeout, match=r"not upgraded in 0\.02 s"):
            reader.upgrade()


def test_a_calls_timeout_outranks_the_locks(cluster: coterie.LocalCluster, name: str) -> None:
    async def run() -> None:
        async with two(cluster) as (holder, client):
            lock = client.lock(name, timeout=0)
            async with holder.lock(name):
                assert not await lock.acquire()
                acquiring = asyncio.create_task(lock.acquire(timeout=DEADLINE_S))
                await eventually(lambda: waiting(holder, name), "the waiter")
            assert await acquiring

    asyncio.run(run())


def test_bad_names_and_delays_are_refused_here(client: coterie.Client) -> None:
    for bad in ("", ".", "..", "a\nb", "x" * 256):
        with pytest.raises(coterie.BadName):
            client.lock(bad)
    with pytest.raises(ValueError, match="lock_delay"):
        client.lock("a", lock_delay=-1.0)
    assert client.lock("ü" * 127).name == "ü" * 127


def test_first_come_first_served(cluster: coterie.LocalCluster, name: str) -> None:
    async def run() -> list[int]:
        order: list[int] = []

        async def take(lock: coterie.AsyncLock, number: int) -> None:
            async with lock:
                order.append(number)

        async with two(cluster) as clients:
            async with clients[0].lock(name):
                tasks = []
                for number in range(6):
                    lock = clients[number % 2].lock(name)
                    tasks.append(asyncio.create_task(take(lock, number)))

                    async def queued(wanted: int = number + 1) -> bool:
                        return await waiting(clients[0], name) == wanted

                    await eventually(queued, "a queue")
            await asyncio.gather(*tasks)
        return order

    assert asyncio.run(run()) == list(range(6))


def test_shared_holders_share_a_token(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    true: Any = 1  # as Python has it
    with client.lock(name, shared=True) as one, other.lock(name, shared=true, timeout=10) as two:
        assert one.token == two.token and one.mode == "shared"
        assert client.lock(name).acquire(False) is False
    with client.lock(name) as after:
        assert after.token > one.token


def test_many_tasks_can_hold_one_shared_lock_object(
    cluster: coterie.LocalCluster, name: str
) -> None:
    async def run() -> None:
        async with cluster.async_client() as client:
            lock = client.lock(name, shared=True)
            inside = asyncio.Barrier(8)

            async def hold() -> int:
                async with lock as grant:
                    await inside.wait()
                    assert lock.token == grant.token
                    return grant.token

            assert len(set(await asyncio.gather(*(hold() for _ in range(8))))) == 1
            assert await client.locks(name) == []

    asyncio.run(run())


def test_another_thread_may_release(client: coterie.Client, name: str) -> None:
    lock = client.lock(name)
    lock.acquire()
    thread = threading.Thread(target=lock.release)
    thread.start()
    thread.join(DEADLINE_S)
    assert not lock.locked()


@pytest.mark.parametrize("turns", range(0, 40, 3))
def test_cancel_at_every_await_leaves_nothing(
    cluster: coterie.LocalCluster, name: str, turns: int
) -> None:
    """A task cancelled after any number of turns of its loop, in acquire or release, in a lock
    that is free or held."""

    async def run() -> None:
        async with two(cluster) as (client, other):
            assert await client.locks(name) == []  # connected: turns count from the acquire
            for held in (False, True):
                holder = other.lock(name)
                if held:
                    await holder.acquire()

                async def take() -> None:
                    async with client.lock(name):
                        await asyncio.sleep(0)

                task = asyncio.create_task(take())
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                if held:
                    await holder.release()

                async def free() -> bool:
                    return await other.locks(name) == []

                await eventually(free, "a free lock")

    asyncio.run(run())


def test_a_body_that_raises_releases(client: coterie.Client, name: str) -> None:
    with pytest.raises(KeyError), client.lock(name):
        raise KeyError("the body's")
    assert not client.lock(name).locked()


def test_a_closed_client_raises_on_use(cluster: coterie.LocalCluster, name: str) -> None:
    client = cluster.client()
    lock = client.lock(name)
    lock.acquire()
    client.close()
    client.close()
    for use in (lock.acquire, lock.locked, client.locks, client.status):
        with pytest.raises(coterie.CoterieError, match="closed"):
            use()
    unused = cluster.client()
    unused.close()
    with pytest.raises(coterie.CoterieError, match="closed"):
        unused.locks()


def test_a_client_is_closed_after_its_loop(cluster: coterie.LocalCluster, name: str) -> None:
    """As a fixture does whose test had a loop of its own."""
    client = cluster.async_client(session_ttl=600.0)
    asyncio.run(client.lock(name).acquire())
    asyncio.run(client.close())
    asyncio.run(client.close())
    with cluster.client() as other:
        assert other.lock(name).acquire(timeout=DEADLINE_S)


def test_a_watch_ends_with_the_client(cluster: coterie.LocalCluster, name: str) -> None:
    with cluster.client() as client, cluster.client() as other:
        events = client.watch_locks(name)
        assert other.lock(name).acquire()
        assert next(events).name == name
        closing = threading.Timer(0.0, client.close)
        closing.start()
        assert all(event.name == name for event in events)
        closing.join()
        with pytest.raises(coterie.CoterieError, match="closed"):
            next(iter(client.watch_locks(name)))


def test_status_names_the_leader(cluster: coterie.LocalCluster, client: coterie.Client) -> None:
    status = client.status()
    assert status["leader"] == f"node{cluster.leader() + 1}"
    assert [node["answers"] for node in status["nodes"]] == [True] * 3


def test_one_endpoint_is_enough(cluster: coterie.LocalCluster, name: str) -> None:
    for endpoint in cluster.endpoints:
        with coterie.Client(endpoint) as client, client.lock(name) as grant:
            assert grant.token > 0


@pytest.mark.slow
def test_no_cluster_is_unavailable() -> None:
    with coterie.Client("tcp://127.0.0.1:9", timeout=0.5) as client:
        with pytest.raises(coterie.Unavailable, match="0 of 1 nodes answer"):
            client.lock("a").acquire(False)
        with pytest.raises(ConnectionError):
            client.locks()
        assert client.lock("a").acquire(timeout=0.05) is False
        assert client.status()["leader"] is None
