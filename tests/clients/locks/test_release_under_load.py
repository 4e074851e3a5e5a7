"""Releases are accepted even when the client is at its request limit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from coterie.clients.core.core import Call
from coterie.clients.errors import Busy
from coterie.clients.locks.election import AsyncElection
from coterie.clients.locks.lock import AsyncLock
from coterie.clients.locks.semaphore import AsyncSemaphore
from coterie.clients.locks.transaction import AsyncTransaction
from coterie.clients.runtime.clock import now
from coterie.protocols.lock.messages import Acquire

from support.client_harness import Cluster, CoreClient, FakeDriver


async def hold(driver: Any, kind: str) -> Callable[[], Awaitable[object]]:
    """Take something; how it is let go."""
    if kind == "semaphore":
        semaphore = AsyncSemaphore(driver, "a", 1, True)
        await semaphore.acquire()
        return semaphore.release
    if kind == "election":
        election = AsyncElection(driver, "a")
        await election.campaign()
        return election.resign
    if kind in ("commit", "abort"):
        transaction = AsyncTransaction(driver)
        await transaction.lock("a")
        return transaction.commit if kind == "commit" else transaction.abort
    lock = AsyncLock(driver, "a", False, None, 0.0)
    await lock.acquire()
    return lock.downgrade if kind == "downgrade" else lock.release


@pytest.mark.parametrize("kind", ["lock", "downgrade", "semaphore", "election", "commit", "abort"])
def test_a_release_succeeds_though_the_client_is_at_its_call_limit(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.clients.core.core.CALLS_MAX", 8)
    cluster = Cluster()
    client, other = CoreClient(cluster), CoreClient(cluster, 2)
    client.now = other.now = now()
    other.acquire("busy")

    async def run() -> None:
        let_go = await hold(FakeDriver(client), kind)
        with pytest.raises(Busy):
            for _ in range(9):
                client.core.submit(Call("lock", Acquire("busy"), waits=True), client.now)
        await let_go()

    asyncio.run(run())
    locks: Any = cluster.replica.machines["lock"]
    things: Any = cluster.replica.machines["coordination"]
    assert all(claim.shared for claim in locks.index.holders.get("a", {}).values())
    assert not things.store.held
