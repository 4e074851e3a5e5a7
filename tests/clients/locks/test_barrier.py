"""What a client does at a barrier, against the real table, without a network."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coterie.clients.core.core import Call
from coterie.clients.errors import Busy, Unavailable
from coterie.clients.locks import barrier as barriers
from coterie.protocols.coordination.messages import BarrierPassed, BarrierState, WaitBarrier
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure

from support.client_harness import ENDPOINTS, Cluster, CoreClient, FakeDriver


@pytest.mark.parametrize("last", [False, True])
def test_a_wait_whose_time_is_up_late_breaks_no_round_but_its_own(
    last: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All had come, but the news of it was lost; somebody waits for the next round already."""
    monkeypatch.setattr(barriers, "RESPONSE_GRACE_S", 0.0)
    cluster = Cluster()
    late, other = CoreClient(cluster), CoreClient(cluster, 2)
    late.acquire("a")  # by this it has a session
    table: Any = cluster.replica.machines["coordination"]
    driver = FakeDriver(late)

    def arrive() -> Call:
        call = Call("coordination", WaitBarrier("b", 2), waits=True)
        other.core.submit(call, other.now)
        other.exchange()
        return call

    async def run() -> int:
        barrier = barriers.AsyncBarrier(driver, "b", 2, None)  # type: ignore[arg-type]
        first = arrive() if last else None
        late.lose_response = lambda endpoint, frame: last
        waiting = asyncio.create_task(barrier.wait(0.0))
        await asyncio.sleep(0)
        late.lose_response = lambda endpoint, frame: False
        if first is None:
            assert arrive().result == BarrierPassed(1)
        arrive()
        while not waiting.done():
            await asyncio.sleep(0)
            driver.turn(0.1)
        return await waiting

    assert asyncio.run(run()) == last
    assert table.barriers.state((2, "b")) == BarrierState(2, 1, False)


@pytest.mark.parametrize("refused", [False, True])
def test_a_wait_that_the_cluster_never_took_on_ends_all_the_same(
    refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(barriers, "RESPONSE_GRACE_S", 0.0)
    cluster = Cluster()
    client = CoreClient(cluster, session_ttl=60.0)
    client.acquire("a")  # by this it has a session
    driver = FakeDriver(client)
    if refused:
        busy = Failure(Code.BUSY)
        cluster.refuse = lambda plugin, requested: busy if plugin == "coordination" else None
    else:
        cluster.dead = list(ENDPOINTS)
    began = client.now

    async def run() -> None:
        barrier = barriers.AsyncBarrier(driver, "b", 2, None)  # type: ignore[arg-type]
        waiting = asyncio.create_task(barrier.wait(0.0))
        while not waiting.done():
            await asyncio.sleep(0)
            driver.turn(0.1)
            assert client.now - began < 6.0
        await waiting

    with pytest.raises(Busy if refused else Unavailable):
        asyncio.run(run())
    cluster.dead, cluster.refuse = [], lambda plugin, requested: None
    client.pass_time(5.0)
    table: Any = cluster.replica.machines["coordination"]
    assert not table.store.rows
