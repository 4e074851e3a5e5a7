"""What a client does with its permits, against the real table, without a network."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coterie.clients.core.core import Call
from coterie.clients.errors import Busy, LockLost
from coterie.clients.locks import semaphore as semaphores
from coterie.clients.locks.holdings import Holdings
from coterie.protocols.coordination.messages import AcquirePermit, SemaphoreState
from coterie.protocols.errors import NOT_REMEMBERED, Code
from coterie.protocols.plugin import Cancel, Failure

from support.client_harness import Cluster, CoreClient, FakeDriver


def semaphore_state(cluster: Cluster) -> SemaphoreState:
    """Of the semaphore "s", in the table."""
    table: Any = cluster.replica.machines["coordination"]
    found: SemaphoreState = table.semaphores.state("s")
    return found


@pytest.mark.parametrize("bounded", [False, True])
def test_a_release_spares_a_permit_in_flight_to_another_caller(bounded: bool) -> None:
    """That one is given up meanwhile, and its Cancel comes late."""
    cluster = Cluster()
    client = CoreClient(cluster)
    semaphore = semaphores.AsyncSemaphore(FakeDriver(client), "s", 2, bounded)  # type: ignore[arg-type]
    assert asyncio.run(semaphore.acquire())
    asyncio.run(semaphore.release())
    client.lose_response = lambda endpoint, frame: True
    given_up = Call("coordination", AcquirePermit("s", 2, bounded), waits=True)
    client.core.submit(given_up, client.now)
    client.exchange()
    client.lose_response = lambda endpoint, frame: False
    cluster.refuse = lambda plugin, requested: (
        Failure(Code.BUSY) if type(requested) is Cancel else None
    )
    client.core.cancel(given_up, client.now)
    client.exchange()
    assert asyncio.run(semaphore.acquire())
    asyncio.run(semaphore.release())
    cluster.refuse = lambda plugin, requested: None
    client.pass_time(5.0)
    assert semaphore_state(cluster) == SemaphoreState(True, 2, bounded, free=2)


def test_a_new_permit_that_is_refused_for_memory_is_not_retried() -> None:
    cluster = Cluster()
    client = CoreClient(cluster)
    semaphore = semaphores.AsyncSemaphore(FakeDriver(client), "s", 0, False)  # type: ignore[arg-type]
    refusal = Failure(Code.BUSY, "short of memory", (NOT_REMEMBERED,))
    cluster.refuse = lambda plugin, requested: refusal if plugin == "coordination" else None
    with pytest.raises(Busy, match="short of memory"):
        asyncio.run(semaphore.release())
    cluster.refuse = lambda plugin, requested: None
    client.pass_time(5.0)
    assert not semaphore_state(cluster).exists


def test_more_is_released_than_was_taken_though_the_session_ends() -> None:
    """As with `threading`. The release is refused until then, and nothing of it was the
    session's."""
    cluster = Cluster()
    client = CoreClient(cluster, session_ttl=1.0)
    client.acquire("a")  # by this it has a session
    driver = FakeDriver(client)
    semaphore = semaphores.AsyncSemaphore(driver, "s", 2, False)  # type: ignore[arg-type]
    session = client.core.session

    async def run() -> None:
        busy = Failure(Code.BUSY)
        cluster.refuse = lambda plugin, requested: busy if plugin == "coordination" else None
        cluster.keeps_alive = False
        releasing = asyncio.gather(semaphore.release(), semaphore.release())
        await asyncio.sleep(0)
        while client.core.session is session:
            driver.turn(0.1)
        cluster.refuse = lambda plugin, requested: None
        cluster.keeps_alive = True
        while not releasing.done():
            await asyncio.sleep(0)
            driver.turn(0.1)
        await releasing

    asyncio.run(run())
    assert semaphore_state(cluster).free == 4


def test_a_bounded_semaphore_gives_back_all_or_none() -> None:
    cluster = Cluster()
    client = CoreClient(cluster)
    semaphore = semaphores.AsyncSemaphore(FakeDriver(client), "s", 5, True)  # type: ignore[arg-type]

    async def run() -> None:
        for _ in range(2):
            assert await semaphore.acquire()
        await semaphore.release(3)

    with pytest.raises(ValueError, match="too many times"):
        asyncio.run(run())
    assert semaphore_state(cluster) == SemaphoreState(True, 5, True, free=3, held=2)


def test_a_lost_permit_raises_in_its_holder() -> None:
    """And nobody else: who has a good one gives that back."""
    cluster = Cluster()
    client = CoreClient(cluster, session_ttl=1.0)
    driver = FakeDriver(client)
    semaphore = semaphores.AsyncSemaphore(driver, "s", 2, False)  # type: ignore[arg-type]
    taken, lost = asyncio.Event(), asyncio.Event()

    async def hold_through_a_loss() -> None:
        with pytest.raises(LockLost):
            async with semaphore:
                taken.set()
                await lost.wait()

    async def run() -> None:
        holding = asyncio.create_task(hold_through_a_loss())
        await taken.wait()
        cluster.keeps_alive = False
        driver.turn(2.0)
        cluster.keeps_alive = True
        async with semaphore:
            assert len(driver.state(Holdings).permits["s"]) == 2
        lost.set()
        await holding

    asyncio.run(run())
    assert semaphore_state(cluster).held == 0


def test_a_refused_release_leaves_the_permit_held() -> None:
    cluster = Cluster()
    client = CoreClient(cluster)
    driver: Any = FakeDriver(client)
    semaphore = semaphores.AsyncSemaphore(driver, "s", 2, False)
    assert asyncio.run(semaphore.acquire())
    with pytest.raises(ValueError, match="made with value 2"):
        asyncio.run(semaphores.AsyncSemaphore(driver, "s", 5, False).release())
    asyncio.run(semaphore.release())
    assert semaphore_state(cluster) == SemaphoreState(True, 2, False, free=2)
