"""Locks by the asynchronous and the synchronous client against real nodes."""

from __future__ import annotations

import asyncio
import threading

import pytest

import coterie
from coterie.clients.locks.inspection import LockInfo
from coterie.clients.locks.lock import AsyncLock

from support.processes import DEADLINE_S, eventually, until


def info(client: coterie.Client, name: str) -> LockInfo | None:
    found = [lock for lock in client.locks(name) if lock.name == name]
    return found[0] if found else None


def test_with_gives_a_grant(client: coterie.Client, name: str) -> None:
    lock = client.lock(name)
    with lock as grant:
        assert grant
        assert (grant.name, grant.mode, grant.lost) == (name, "exclusive", False)
        assert (lock.token, lock.lost) == (grant.token, False)
        grant.ensure_held()
        lock.ensure_held()
        with pytest.raises(AttributeError):
            grant.token = 1  # type: ignore[misc]
        found = info(client, name)
        assert found is not None
        assert [holder.client for holder in found.holders] == ["first"]
        assert found.token == grant.token
        assert found.holders[0].session == client.session_id
    assert not lock.locked()
    with pytest.raises(RuntimeError):
        _ = lock.token


def test_acquire_honours_threading_lock(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    lock, theirs = client.lock(name), other.lock(name)
    assert lock.acquire() is True
    assert theirs.acquire(False) is False
    assert theirs.acquire(blocking=False) is False
    assert theirs.acquire(timeout=0) is False
    assert theirs.acquire(timeout=0.05) is False
    assert theirs.acquire(True, 0.05) is False
    until(lambda: not client.locks(name)[0].waiters, "the waits are withdrawn")
    assert lock.locked() is theirs.locked() is True
    assert lock.release() is None
    assert lock.locked() is theirs.locked() is False
    for refused in (lock, threading.Lock()):
        with pytest.raises(RuntimeError):
            refused.release()
        with pytest.raises(ValueError):
            refused.acquire(False, 1)
        with pytest.raises(ValueError):
            refused.acquire(True, -2)
        with pytest.raises(OverflowError):
            refused.acquire(True, threading.TIMEOUT_MAX * 2)
    found = info(client, name)
    assert found is None


def test_the_wait_graph_names_the_claims(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    with client.lock(name):
        thread = threading.Thread(target=other.lock(name).acquire)
        thread.start()
        until(lambda: (found := info(client, name)) and found.waiters, "a waiter")
        found = info(client, name)
        assert found is not None
        edges = [edge for edge in client.wait_graph() if edge.name == name]
        assert edges == [(found.waiters[0].number, found.holders[0].number, name)]
    thread.join(DEADLINE_S)


def test_cancel_just_when_granted_leaves_nothing(cluster: coterie.LocalCluster, name: str) -> None:
    """The answer and the cancellation meet in one turn."""

    async def run() -> None:
        async with cluster.async_client() as client:
            await client.locks()
            driver = client._driver
            task = asyncio.create_task(client.lock(name).acquire())
            reported = driver._complete

            def complete(core: object) -> None:
                reported(core)  # type: ignore[arg-type]
                if core.session is not None and not core.session.open:  # type: ignore[attr-defined]
                    task.cancel()

            driver._complete = complete  # type: ignore[assignment, method-assign]
            await asyncio.wait([task])
            assert task.cancelled()

            async def free() -> bool:
                return await client.locks(name) == []

            await eventually(free, "a free lock")

    asyncio.run(run())


def test_close_frees_at_once_and_wakes_waiters(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    closing = cluster.client()
    closing.lock(name).acquire()
    raised: list[BaseException] = []

    def wait() -> None:
        try:
            closing.lock(name).acquire()
        except coterie.CoterieError as error:
            raised.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    until(lambda: (found := info(client, name)) and found.waiters, "a waiter")
    closing.close()
    thread.join(DEADLINE_S)
    assert len(raised) == 1
    assert client.lock(name).acquire(False)
    assert client.session_id is not None and closing.session_id is None


def test_a_condition_ends_for_a_task_cancelled_again_and_again(
    cluster: coterie.LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As anyio does, in each turn until the task has ended."""
    requested: list[object] = []
    call = AsyncLock._acquire_for
    monkeypatch.setattr(AsyncLock, "_acquire_for", lambda *of: requested.append(of) or call(*of))

    async def test() -> None:
        async with cluster.async_client() as client:
            condition = client.condition(client.lock(name))

            async def wait() -> None:
                async with condition:
                    entered.set()
                    await condition.wait()

            entered = asyncio.Event()
            task = asyncio.create_task(wait())
            await entered.wait()
            await eventually(lambda: free(client), "it waits")
            deadline = asyncio.get_running_loop().time() + DEADLINE_S
            while not task.done() and asyncio.get_running_loop().time() < deadline:
                task.cancel()
                await asyncio.sleep(0)
            assert task.cancelled()
            assert len(requested) <= 3

    async def free(client: coterie.AsyncClient) -> bool:
        return not await client.lock(name).locked()

    asyncio.run(test())


def test_an_impatient_call_leaves_a_large_frame_its_time(client, name, monkeypatch):
    client.lock(name).locked()
    core = client._driver.core
    monkeypatch.setattr(core.needs, "time_left_s", lambda *_: 0.1)
    link = client._driver._connections.sockets._links[core.nodes.leader]
    assert link.watchdog._time_left_s() == core.timeout / 3
