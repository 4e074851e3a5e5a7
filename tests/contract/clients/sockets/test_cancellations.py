"""Cancelled requests, the requests that follow them, and limits, against real nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import coterie

from support.processes import DEADLINE_S, eventually


@pytest.fixture
def run(cluster: coterie.LocalCluster) -> Callable[..., None]:
    """Run a coroutine with two clients."""

    def run(body: Callable[..., Coroutine[Any, Any, None]]) -> None:
        async def with_clients() -> None:
            async with cluster.async_client() as client, cluster.async_client() as other:
                await body(client, other)

        asyncio.run(with_clients())

    return run


async def queued(client: coterie.AsyncClient, name: str, count: int) -> None:
    """Wait until so many wait for the lock."""

    async def found() -> bool:
        return sum(len(lock.waiters) for lock in await client.locks(name)) == count

    await eventually(found, f"{count} waiters")


def test_a_transaction_goes_on_after_a_cancelled_wait(run: Callable[..., None], name: str) -> None:
    """What it asks next waits until the first asking is surely undone."""

    async def body(client: coterie.AsyncClient, other: coterie.AsyncClient) -> None:
        held = other.lock(name)
        await held.acquire()
        async with client.transaction() as t:
            for attempt in range(20):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.001 * attempt):
                        await t.lock(name)
            requesting = asyncio.create_task(t.lock(name))
            await queued(client, name, 1)
            await held.release()
            grant = await requesting
            [lock] = await client.locks(name)
            assert (lock.token, lock.waiters) == (grant.token, [])
        assert await client.locks(name) == []

    run(body)


@pytest.mark.parametrize("polls", [False, True])
def test_a_victim_that_stopped_waiting_fails_at_its_next_call(
    run: Callable[..., None], name: str, polls: bool
) -> None:
    """It had no part in how the cycle was closed, and was not waiting any more when it was told:
    what it asks next tells it, be it only to commit."""

    async def body(client: coterie.AsyncClient, other: coterie.AsyncClient) -> None:
        a, b = f"{name}/a", f"{name}/b"
        async with other.transaction() as older:
            await older.lock(a)
            younger = client.transaction()
            with pytest.raises(coterie.Deadlock):
                async with younger:
                    grant = await younger.lock(b)
                    waiting = asyncio.create_task(younger.lock(a))
                    await queued(client, a, 1)
                    assert not (await older.lock(b)).lost
                    waiting.cancel()
                    await asyncio.wait([waiting])
                    async with asyncio.timeout(DEADLINE_S):
                        while not grant.lost:
                            await asyncio.sleep(0.01)
                    if polls:
                        await younger.lock(f"{name}/c")
        assert await client.locks(name) == []

    run(body)


def test_a_cancelled_downgrade_shares_from_then_on(run: Callable[..., None], name: str) -> None:
    """Whether others may share it is unsure; an upgrade that follows finds out."""

    async def body(client: coterie.AsyncClient, other: coterie.AsyncClient) -> None:
        token = 0
        for turns in range(5):
            lock = client.lock(name)
            await lock.acquire()
            assert lock.token > token
            requesting = asyncio.create_task(lock.downgrade())
            for _ in range(turns):
                await asyncio.sleep(0)
            requesting.cancel()
            await asyncio.wait([requesting])
            grant = await lock.upgrade()
            assert grant.mode == "exclusive" and not grant.lost
            assert not await other.lock(name, shared=True).acquire(blocking=False)
            token = grant.token
            await lock.release()

    run(body)


def test_one_lock_too_many_of_a_transaction_is_busy(client: coterie.Client, name: str) -> None:
    with client.transaction() as t:
        t.lock_all([f"{name}/{number}" for number in range(1_000)])
        for timeout in (None, 0):
            with pytest.raises(coterie.Busy, match="1000"):
                t.lock(f"{name}/more", timeout=timeout)
        assert len(client.locks(name)) == 1_000
    assert client.locks(name) == []


def test_one_wait_too_many_of_a_name_is_busy(run: Callable[..., None], name: str) -> None:
    async def body(client: coterie.AsyncClient, other: coterie.AsyncClient) -> None:
        async with other.lock(name):
            waits = [asyncio.create_task(client.lock(name).acquire()) for _ in range(10_001)]
            done, waiting = await asyncio.wait(
                waits, timeout=DEADLINE_S, return_when=asyncio.FIRST_COMPLETED
            )
            [refused] = done
            assert isinstance(refused.exception(), coterie.Busy)
            for wait in waiting:
                wait.cancel()
            await asyncio.wait(waiting)
            await queued(other, name, 0)
        assert await client.locks(name) == []

    run(body)
