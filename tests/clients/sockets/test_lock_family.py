"""Transactions and the family of locks by both clients against real nodes."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
import zmq

import coterie
from coterie.clients.runtime import driver
from coterie.clients.runtime.context import SharedContext

from support.processes import DEADLINE_S, until

pytestmark = pytest.mark.slow


def test_a_client_begun_while_no_descriptor_was_left_recovers(
    cluster: coterie.LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def exhausted() -> None:
        raise zmq.ZMQError(errno.EMFILE)

    with cluster.client() as client:
        with monkeypatch.context() as patched:
            patched.setattr(driver, "shared", SharedContext())  # another client may have a context
            patched.setattr(zmq, "Context", exhausted)
            with pytest.raises(coterie.Unavailable):
                client.lock(name).acquire()
        assert client.lock(name).acquire()


def test_a_watch_ends_with_the_client(cluster: coterie.LocalCluster, name: str) -> None:
    """Also if nothing ever happened."""
    client = cluster.client()
    events = client.watch_locks(name)
    with ThreadPoolExecutor(1) as threads:
        watching = threads.submit(list, events)
        until(
            lambda: client._driver.core and client._driver.core._control_calls.sessionless,
            "it watches",
        )
        client.close()
        assert watching.result(DEADLINE_S) == []
    with pytest.raises(coterie.CoterieError, match="closed"):
        next(client.watch_locks(name))


def test_a_deposed_leader_does_not_resign_for_its_successor(
    cluster: coterie.LocalCluster, name: str
) -> None:
    """Two tasks stand by the same object."""

    async def run() -> None:
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            election, leading, over = client.election(name), asyncio.Event(), asyncio.Event()

            async def second() -> None:
                async with election as grant:
                    leading.set()
                    await over.wait()
                    grant.ensure_held()

            with pytest.raises(coterie.LockLost):
                async with election as lost:
                    lost._session.lost_at = 0.0
                    task = asyncio.create_task(second())
                    await leading.wait()
            assert await election.leader() is not None
            over.set()
            await task
            assert await election.leader() is None

    asyncio.run(run())


def test_a_barrier_breaks_though_the_cluster_was_silent_when_time_was_up(
    cluster: coterie.LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent(*args: object) -> None:
        raise coterie.Unavailable("nobody answers")

    async def run() -> None:
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            patient = asyncio.create_task(client.barrier(name, 3).wait())
            while not await client.barrier(name, 3).n_waiting:
                await asyncio.sleep(0)
            hasty = client.barrier(name, 3)
            monkeypatch.setattr(hasty, "_state", silent)
            with pytest.raises(coterie.Unavailable):
                await hasty.wait(0.1)
            with pytest.raises(coterie.BrokenBarrier):
                await patient

    asyncio.run(run())


def test_an_event_waiter_is_woken_though_it_is_cleared_at_once(
    client: coterie.Client, name: str
) -> None:
    event = client.event(name)
    assert not event.is_set()
    with ThreadPoolExecutor(5) as threads:
        waiting = [threads.submit(event.wait, DEADLINE_S) for _ in range(5)]
        core = client._driver.core
        assert core is not None
        until(lambda: core.session and len(core.session.waits) == 5, "all are known to wait")
        event.set()
        event.clear()
        assert [one.result() for one in waiting] == [True] * 5
    assert not event.is_set()


def test_a_condition_gets_its_lock_back_after_a_refusal(client, other, name, monkeypatch):
    lock = client.lock(name)
    kind, refusals = type(lock._impl), [coterie.Busy("node1 is short of memory")] * 2
    acquire_for = kind._acquire_for

    async def refuse_first(*arguments):
        if refusals:
            raise refusals.pop()
        return await acquire_for(*arguments)

    condition = client.condition(lock)
    with condition:
        monkeypatch.setattr(kind, "_acquire_for", refuse_first)
        assert condition.wait(0.01) is False
        assert not refusals and not other.lock(name).acquire(blocking=False)


def test_a_condition_gives_an_upgraded_lock_back_as_it_was(
    cluster: coterie.LocalCluster, client: coterie.Client, other: coterie.Client, name: str
) -> None:
    lock, theirs = client.lock(name, shared=True), other.lock(name, shared=True)
    with client.condition(lock) as grant:
        assert grant.mode == "shared"
        lock.upgrade()
        client.condition(lock).wait(0.01)
        assert lock._impl._current().mode == "exclusive" and not theirs.acquire(False)

    async def wait() -> None:
        async with cluster.async_client() as third:
            lock = third.lock(name, shared=True)
            async with third.condition(lock) as condition:
                assert condition.mode == "shared"
                await lock.upgrade()
                await third.condition(lock).wait(0.01)
                assert lock._current().mode == "exclusive" and not theirs.acquire(False)

    asyncio.run(wait())


def test_a_task_that_has_ended_leaves_its_rlock_to_others(
    cluster: coterie.LocalCluster, name: str
) -> None:
    """Before Python 3.12 `asyncio.wait_for` runs what it waits for in a task of its own."""

    async def take() -> None:
        async with cluster.async_client() as client:
            lock = client.rlock(name)
            assert await asyncio.create_task(lock.acquire())
            await lock.release()
            assert not await lock.locked()
            assert await asyncio.create_task(lock.acquire())
            await client.force_release(name)
            grant = lock._current()
            async with asyncio.timeout(DEADLINE_S):
                while not grant.lost:
                    await asyncio.sleep(0)

            async def hold() -> None:
                async with lock:
                    with pytest.raises(coterie.LockLost):
                        await asyncio.create_task(release())
                    assert await lock.locked()

            async def release() -> None:
                await lock.release()

            await asyncio.create_task(hold())

    asyncio.run(take())


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_a_task_comes_back_from_a_condition_with_the_lock(
    cluster: coterie.LocalCluster, name: str, kind: str
) -> None:
    """All tasks use one object: that another one holds its lock is not enough."""

    async def run() -> None:
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            condition = client.condition(getattr(client, kind)(name))
            back = asyncio.Event()

            async def wait() -> None:
                async with condition:
                    await condition.wait()
                    back.set()

            async def waiters() -> int:
                return sum(len(lock.waiters) for lock in await client.locks(name))

            task = asyncio.create_task(wait())
            await client.locks(name)
            while not condition._lock._held:
                await asyncio.sleep(0)
            async with condition:
                await condition.notify()
                while not back.is_set() and not await waiters():
                    await asyncio.sleep(0)
                assert not back.is_set()
            await task
            assert await client.locks(name) == []

    asyncio.run(run())


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_a_wait_cancelled_while_it_releases_has_the_lock(
    cluster: coterie.LocalCluster, name: str, kind: str
) -> None:
    async def run() -> None:
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            lock = getattr(client, kind)(name)
            condition = client.condition(lock)

            async def wait() -> None:
                async with condition:
                    if kind == "rlock":
                        await condition.acquire()
                    try:
                        await condition.wait()
                    finally:
                        if kind == "rlock":
                            await condition.release()

            task = asyncio.create_task(wait())
            while not lock._held:
                await asyncio.sleep(0)
            while lock._held:
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
            assert await client.locks(name) == []

    asyncio.run(run())


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_a_wait_interrupted_after_it_released_has_the_lock(
    client: coterie.Client, name: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = getattr(client, kind)(name)
    condition, release = client.condition(lock), lock._impl._release

    async def interrupted(grant) -> None:
        monkeypatch.undo()
        await release(grant)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), condition:
        monkeypatch.setattr(lock._impl, "_release", interrupted)
        condition.wait()
    assert client.locks(name) == []


def test_a_late_barrier_notification_still_passes(
    cluster: coterie.LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its time is up meanwhile: it neither fails nor breaks the next round."""

    async def run() -> None:
        async with cluster.async_client() as deaf, cluster.async_client() as other:
            barrier = deaf.barrier(name, 2)
            for client in (deaf, other):  # connected, with a session, before the time runs
                await client.event(name).clear()
            task = asyncio.create_task(barrier.wait(timeout=3.0))
            await deaf.locks(name)
            core = deaf._driver.core
            assert core is not None
            while core.session is None or not core.session.waits:
                await asyncio.sleep(0)
            monkeypatch.setattr(core, "receive", lambda *lost: None)
            monkeypatch.setattr(barrier, "_state", partial(receive, barrier._state))
            assert await other.barrier(name, 2).wait() == 1
            assert await task == 0
            assert not await other.barrier(name, 2).broken

    async def receive(method: Callable[[Any], Awaitable[object]], *args: Any) -> object:
        monkeypatch.undo()
        return await method(*args)

    asyncio.run(run())


def test_a_threading_condition_gives_up_every_level_of_an_rlock(client, other, name):
    lock = client.rlock(name)
    condition = threading.Condition(lock)

    def notify():
        with other.lock(name):
            pass
        with condition:
            condition.notify()

    with condition, condition:
        thread = threading.Thread(target=notify, daemon=True)
        thread.start()
        assert condition.wait(DEADLINE_S) and lock._impl._own_grant()._holder.depth == 2
    thread.join()
    assert not lock.locked()
