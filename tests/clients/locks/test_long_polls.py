"""A lock watcher or an election's observer sends little besides its long polls."""

import asyncio

import pytest

from coterie.bus import timers
from coterie.clients.core.policy import KEEPALIVE_S, LINGER_US, SUSPECT_S
from coterie.clients.locks.election import AsyncElection
from coterie.clients.locks.inspection import LockInspector, Watcher
from coterie.protocols.session.messages import Locate

from support.client_harness import ENDPOINTS, Cluster, CoreClient, FakeDriver

LINGER_S = LINGER_US / 1e6
STEP_S = 0.05

STREAMS = {
    "watcher": lambda driver: Watcher(LockInspector(driver), ""),
    "observer": lambda driver: AsyncElection(driver, "e").observe(),
}


class Idle:
    """A client whose stream has nothing to report. The leader holds each poll for `hold_s`."""

    def __init__(self, kind, hold_s=LINGER_S):
        self.cluster = Cluster()
        self.client = CoreClient(self.cluster)
        self.client.lose = self._hold
        self.driver = FakeDriver(self.client)
        self.hold_s = hold_s
        self.held = []
        self.task = asyncio.create_task(self._follow(STREAMS[kind](self.driver)))

    async def _follow(self, stream):
        async for _ in stream:
            pass

    def _hold(self, endpoint, frame):
        responses = self.cluster.handle(endpoint, frame)
        is_poll = responses and getattr(self.cluster.requests[-1][2].operations[0], "linger_us", 0)
        due_at = self.client.now + (self.hold_s if is_poll else 0)
        self.held += [(due_at, endpoint, response) for response in responses]
        return True

    async def requests_within(self, seconds):
        """Pass time, and return what the nodes have received meanwhile."""
        self.cluster.requests.clear()
        for _ in range(round(seconds / STEP_S)):
            await asyncio.sleep(0)
            self.driver.turn(STEP_S)
            for response in [one for one in self.held if one[0] <= self.client.now]:
                self.held.remove(response)
                self.client.core.receive(*response[1:], self.client.now)
        return [request.operations[0] for _, _, request in self.cluster.requests]

    async def lose_leader(self):
        """Replace the leader just after it has received a poll."""
        await self.requests_within(3)
        while not await self.requests_within(STEP_S):
            pass
        self.held.clear()
        self.cluster.dead = [ENDPOINTS[0]]
        self.cluster.elect(ENDPOINTS[1])


@pytest.mark.parametrize("kind", STREAMS)
def test_a_held_poll_starts_no_search_for_the_leader(kind):
    async def run():
        idle = Idle(kind)
        await idle.requests_within(3)
        return await idle.requests_within(10)

    requests = asyncio.run(run())
    assert Locate not in map(type, requests)
    assert 10 <= len(requests) <= 15


@pytest.mark.parametrize("kind", STREAMS)
def test_an_overdue_poll_finds_the_new_leader(kind):
    async def run():
        idle = Idle(kind)
        await idle.lose_leader()
        requests = await idle.requests_within(LINGER_S + SUSPECT_S + KEEPALIVE_S + STEP_S)
        assert idle.client.core.nodes.leader == ENDPOINTS[1]
        assert len(requests) <= 5

    asyncio.run(run())


@pytest.mark.parametrize("kind", STREAMS)
def test_a_poll_is_not_awaited_on_a_closed_connection(kind):
    async def run():
        idle = Idle(kind)
        await idle.lose_leader()
        idle.cluster.elect(None)
        idle.client.core.on_disconnected(ENDPOINTS[0])
        await idle.requests_within(2 * STEP_S)
        idle.cluster.elect(ENDPOINTS[1])
        await idle.requests_within(SUSPECT_S + KEEPALIVE_S)
        assert idle.client.core.nodes.leader == ENDPOINTS[1]

    asyncio.run(run())


@pytest.mark.parametrize("kind", STREAMS)
def test_polls_that_the_leader_does_not_hold_are_spaced_out(kind, monkeypatch):
    async def run():
        async def sleep(seconds):
            until = idle.client.now + seconds
            while idle.client.now < until:
                await asyncio.sleep(0)

        monkeypatch.setattr(timers, "sleep", sleep)
        idle = Idle(kind, hold_s=0)
        await idle.requests_within(3)
        return await idle.requests_within(10)

    assert 20 <= len(asyncio.run(run())) <= 10 / KEEPALIVE_S
