"""The gateway's lock acquisition, without a network."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coterie.clients.core.core import CONTROL_PLUGINS, Call
from coterie.clients.errors import CoterieError, Indeterminate, SessionExpired, Timeout
from coterie.nodes.gateway import cluster as gateway
from coterie.protocols.lock.messages import Abort, Acquire, BeginTransaction, LockState, LockStates
from coterie.protocols.session.messages import OpenSession

from support.client_harness import Cluster, CoreClient, FakeDriver

ALICE = 501
"""The client behind an HTTP session."""


def test_a_plain_acquire_is_retried_after_a_deadlock() -> None:
    """It waited between two transactions and was the youngest in the cycle."""
    cluster = Cluster()
    client, other = (
        CoreClient(cluster, plugins=("session", *CONTROL_PLUGINS)),
        CoreClient(cluster, 2),
    )
    driver: Any = FakeDriver(client)
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._driver = driver

    def request(operation: Any) -> Any:
        call = Call("lock", operation, waits=True)
        other.core.submit(call, other.now)
        other.exchange()
        return call.result

    async def turn() -> None:
        client.receive()
        driver.turn()
        for _ in range(5):
            await asyncio.sleep(0)

    async def run() -> int:
        await proxy.open_session(ALICE, 30.0, "web")
        one, two = (request(BeginTransaction()).transaction for _ in range(2))
        request(Acquire("a", shared=True, owner=one))
        request(Acquire("b", owner=two))
        acquisition = proxy.acquire(ALICE, "a", False, 0, b"id")
        waiting = asyncio.create_task(acquisition.granted(60.0))
        await asyncio.sleep(0)
        request(Acquire("a", shared=True, owner=two))
        request(Acquire("b", owner=one))
        assert cluster.locks()["a"] == 2, "it was the victim"
        await turn()
        for transaction in (two, one):
            request(Abort(transaction))
        await turn()
        return await waiting

    assert asyncio.run(run())
    table: Any = cluster.replica.machines["lock"]
    assert cluster.locks() == {"a": 1}
    assert not table.index.transactions, "no victim is remembered that nobody asks about"


@pytest.mark.parametrize("version", [10, 11])
@pytest.mark.parametrize("is_written", [False, True])
def test_a_lock_that_was_awaited_stays_only_if_its_response_is_written(
    is_written: bool, version: int
) -> None:
    cluster = Cluster()
    cluster.replica.moment.cluster_version = version
    client, holder = (
        CoreClient(cluster, plugins=("session", *CONTROL_PLUGINS)),
        CoreClient(cluster, 2),
    )
    driver: Any = FakeDriver(client)
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._driver = driver

    async def run() -> None:
        await proxy.open_session(ALICE, 30.0, "web")
        held = holder.acquire("a")
        acquisition = proxy.acquire(ALICE, "a", False, 0, b"id")
        holder.release(held)
        client.receive()
        driver.turn()
        await acquisition.granted(60.0)
        if is_written:
            acquisition.keep()
        acquisition.leave()

    asyncio.run(run())
    client.core.close(client.now, 1.0)
    client.exchange()
    assert cluster.locks() == ({"a": 1} if is_written else {})


@pytest.mark.parametrize("gone_after_s", [0.0, 3.0, 15.0])
def test_a_disconnect_leaves_no_wait_after_the_gateways_session_ended(
    gone_after_s: float,
) -> None:
    """The outage outlasts the gateway's session. The wait belongs to the caller's session, so the
    resubmitted request keeps its place."""
    cluster = Cluster()
    client, holder = (
        CoreClient(cluster, plugins=("session", *CONTROL_PLUGINS)),
        CoreClient(cluster, 2),
    )

    def request(plugin: str, operation: Any) -> Call:
        call = Call(plugin, operation, waits=True, principal=ALICE)
        client.core.submit(call, client.now)
        client.exchange()
        return call

    request("session", OpenSession(1, 600_000_000, "web"))
    holder.acquire("a")
    waiting = request("lock", Acquire("a", once=True, request_id=b"id"))
    session, place = client.core.session, waiting.wait
    leader = cluster.leader
    cluster.elect(None)
    if gone_after_s < 12.0:
        client.pass_time(gone_after_s)
        client.cancel(waiting)
    client.pass_time(12.0)
    cluster.elect(leader)
    client.pass_time(3.0)
    assert client.core.session is not session
    if not waiting.completed:
        assert waiting.wait == place
        client.cancel(waiting)
    assert cluster.locks() == {"a": 1}


@pytest.mark.parametrize(("silence_s", "reported"), [(2.0, Timeout), (12.0, SessionExpired)])
def test_a_transaction_times_out_after_its_cancel_is_confirmed(
    monkeypatch: pytest.MonkeyPatch, silence_s: float, reported: type[CoterieError]
) -> None:
    """The caller could continue at another node with a grant that the cancel removes. If the
    gateway's session ends first, the result is `Indeterminate`."""
    monkeypatch.setattr(gateway, "CANCEL_S", 0.0)
    cluster = Cluster()
    client, holder = (
        CoreClient(cluster, plugins=("session", *CONTROL_PLUGINS)),
        CoreClient(cluster, 2),
    )
    driver: Any = FakeDriver(client)
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._driver = driver

    async def run() -> None:
        await proxy.open_session(ALICE, 30.0, "web")
        transaction = await proxy.begin(ALICE)
        holder.acquire("a")
        acquisition = proxy.acquire(ALICE, "a", False, transaction, b"id")
        client.lose = lambda endpoint, frame: True
        waiting = asyncio.create_task(acquisition.granted(1e-9))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not waiting.done() and cluster.locks() == {"a": 2}
        driver.turn(silence_s)
        client.lose = lambda endpoint, frame: False
        driver.turn(2.0)
        with pytest.raises(reported):
            await waiting
        assert cluster.locks() == {"a": 1 if reported is Timeout else 2}

    asyncio.run(run())


def test_a_tiny_timeout_still_gets_what_is_available(monkeypatch: pytest.MonkeyPatch) -> None:
    """As it is with a timeout of 0, which waits for the answer."""
    monkeypatch.setattr(gateway, "RESPONSE_GRACE_S", 60.0, raising=False)
    client = CoreClient(Cluster(), plugins=("session", *CONTROL_PLUGINS))
    driver: Any = FakeDriver(client)
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._driver = driver

    async def run() -> int:
        await proxy.open_session(ALICE, 30.0, "web")
        client.lose = lambda endpoint, frame: True
        waiting = asyncio.create_task(proxy.acquire(ALICE, "a", False, 0, b"id").granted(1e-9))
        for _ in range(10):
            await asyncio.sleep(0)
        client.lose = lambda endpoint, frame: False
        driver.turn(2.0)
        return await waiting

    assert asyncio.run(run())


@pytest.mark.parametrize("what", ["transaction", "session"])
def test_background_cleanup_outlasts_the_gateways_session(what: str) -> None:
    cluster = Cluster()
    client = CoreClient(cluster, plugins=("session", *CONTROL_PLUGINS))
    driver: Any = FakeDriver(client)
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._driver = driver

    def request(plugin: str, operation: Any) -> Any:
        call = Call(plugin, operation, principal=ALICE)
        client.core.submit(call, client.now)
        client.exchange()
        return call.result

    request("session", OpenSession(1, 600_000_000, "web"))
    transaction = request("lock", BeginTransaction()).transaction
    request("lock", Acquire("a", owner=transaction))
    leader = cluster.leader
    cluster.elect(None)
    if what == "session":
        proxy.forget_session(ALICE)
    else:
        proxy.forget_transaction(ALICE, transaction)
    client.pass_time(12.0)
    assert cluster.locks() == {"a": 1}
    cluster.elect(leader)
    client.pass_time(3.0)
    assert cluster.locks() == {}


def test_requests_have_their_own_claims() -> None:
    cluster = Cluster()
    client = CoreClient(cluster, plugins=("session", *CONTROL_PLUGINS))
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._driver = FakeDriver(client)

    async def run() -> None:
        await proxy.open_session(ALICE, 30.0, "web")
        CoreClient(cluster, 2).acquire("a")
        for request_id in (b"first", b"second"):
            proxy.acquire(ALICE, "a", False, 0, request_id)

    asyncio.run(run())
    assert cluster.locks() == {"a": 3}


@pytest.mark.parametrize(("shared", "attempts"), [(False, gateway.ATTEMPTS), (True, 1)])
def test_only_an_exclusive_release_is_sent_again(shared: bool, attempts: int) -> None:
    """A second release of a shared lock could end the hold of another request."""
    proxy = gateway.Cluster(["tcp://n1:7001"], "http@n1")
    proxy._request = AsyncMock(side_effect=Indeterminate("no response"))
    proxy.lock = AsyncMock(return_value=LockStates((LockState("a", shared, 7, (), ()),)))
    with pytest.raises(Indeterminate):
        asyncio.run(proxy.release(ALICE, "a", 7))
    assert proxy._request.await_count == attempts
