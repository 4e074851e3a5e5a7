"""How locks handle the cluster's responses, without a network."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from coterie.clients.core.core import Call
from coterie.clients.errors import Deadlock, Indeterminate, Timeout
from coterie.clients.locks import transaction
from coterie.clients.locks.condition import AsyncCondition
from coterie.clients.locks.lock import AsyncLock
from coterie.clients.runtime.clock import now
from coterie.protocols.coordination.messages import NotifyCondition
from coterie.protocols.lock.messages import (
    Abort,
    Acquire,
    BeginTransaction,
    ReleaseTimed,
    SetLockTimeout,
)

from support.client_harness import ENDPOINTS, Cluster, CoreClient, FakeDriver


def requester(client: CoreClient) -> Callable[[Any], Any]:
    """Asks the cluster by this client, and gives the answer."""

    def request(operation: Any) -> Any:
        plugin = "coordination" if type(operation) is NotifyCondition else "lock"
        call = Call(plugin, operation, waits=True)
        client.core.submit(call, client.now)
        client.exchange()
        return call.result

    return request


def test_a_deadlock_at_the_end_of_a_wait_is_raised_though_the_lock_is_gone() -> None:
    cluster = Cluster()
    client, other = CoreClient(cluster), CoreClient(cluster, 2)
    client.now = other.now = now()
    driver: Any = FakeDriver(client)
    request = requester(other)
    older = request(Acquire("x")).grant
    things: Any = cluster.replica.machines["coordination"]

    async def wait() -> None:
        condition = AsyncCondition(driver, AsyncLock(driver, "b", False, None, 0.0), None)
        async with AsyncLock(driver, "a", False, None, 0.0), condition:
            await condition.wait()

    async def run() -> None:
        waiting = asyncio.create_task(wait())
        while not things.store.queues or "b" in cluster.locks():
            await asyncio.sleep(0)
        request(Acquire("b", owner=older))
        request(Acquire("a", owner=older))
        request(NotifyCondition("b"))
        while not waiting.done():
            client.receive()
            driver.turn()
            await asyncio.sleep(0)
        await waiting

    with pytest.raises(Deadlock):
        asyncio.run(run())


@pytest.mark.parametrize("timeout", [-1, 60.0])
def test_a_deadlock_victim_that_holds_nothing_retries(timeout: float) -> None:
    """It stood between two transactions in a queue, and was the youngest of the cycle."""
    cluster = Cluster()
    client, other = CoreClient(cluster), CoreClient(cluster, 2)
    client.now = other.now = now()
    driver: Any = FakeDriver(client)
    request = requester(other)

    async def run() -> bool:
        one, two = (request(BeginTransaction()).transaction for _ in range(2))
        request(Acquire("a", shared=True, owner=one))
        request(Acquire("b", owner=two))
        waiting = asyncio.create_task(
            AsyncLock(driver, "a", False, None, 0.0).acquire(True, timeout)
        )
        await asyncio.sleep(0)
        request(Acquire("a", shared=True, owner=two))
        request(Acquire("b", owner=one))
        client.receive()
        driver.turn()
        await asyncio.sleep(0)
        for number in (two, one):
            request(Abort(number))
        while not waiting.done():
            client.receive()
            driver.turn()
            await asyncio.sleep(0)
        return await waiting

    assert asyncio.run(run())
    assert cluster.locks() == {"a": 1}


def test_a_nested_lock_times_out_though_the_cluster_was_silent() -> None:
    """What it asked for may be held until the session is surely over; then its time is up."""
    cluster = Cluster()
    client = CoreClient(cluster)
    client.now = now()
    driver: Any = FakeDriver(client)

    async def run() -> None:
        async with AsyncLock(driver, "a", False, None, 0.0):
            cluster.dead = list(ENDPOINTS)
            requesting = asyncio.create_task(AsyncLock(driver, "b", False, 0.5, 0.0).__aenter__())
            for _ in range(400):
                driver.turn(0.05)
                await asyncio.sleep(0)
            await requesting

    with pytest.raises(Timeout):
        asyncio.run(run())


def test_a_known_victim_gets_deadlock_though_its_next_request_times_out() -> None:
    async def test() -> None:
        cluster = Cluster()
        older, client = CoreClient(cluster, 2), CoreClient(cluster)
        driver: Any = FakeDriver(client)
        first = requester(older)(BeginTransaction()).transaction
        requester(older)(Acquire("a", owner=first))
        younger = transaction.AsyncTransaction(driver)
        held = await younger.lock("b")
        waiting = asyncio.ensure_future(younger.lock("a"))
        await asyncio.sleep(0)
        await asyncio.sleep(0)  # it is under way
        requester(older)(Acquire("b", owner=first))
        cluster.notifications.clear()
        waiting.cancel()
        await asyncio.wait([waiting])
        assert younger._number in held._session.aborted
        client.core.nodes.leader, cluster.dead = None, list(ENDPOINTS)
        next_one = asyncio.ensure_future(younger.lock("c", timeout=0.2))
        await asyncio.sleep(0)
        await asyncio.sleep(0)  # it is under way
        driver.turn(0.5)
        with pytest.raises(Deadlock):
            await next_one

    asyncio.run(test())


@pytest.mark.parametrize("outage_s", [7.0, 30.0])
def test_the_release_of_a_lock_with_a_timeout_outlasts_an_outage(outage_s: float) -> None:
    """The longer outage also ends the session."""
    cluster = Cluster()
    client, leader = CoreClient(cluster), cluster.leader
    token = client.acquire("a").result.token
    requester(client)(SetLockTimeout("a", token, 600_000_000))
    cluster.elect(None)
    release = Call("lock", ReleaseTimed("a", token))
    client.core.submit(release, client.now)
    client.exchange()
    client.pass_time(outage_s)
    assert isinstance(release.result, Indeterminate) and cluster.locks() == {"a": 1}
    cluster.elect(leader)
    client.pass_time(3.0)
    assert cluster.locks() == {}
