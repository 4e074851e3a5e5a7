"""Responses are replayed for a whole minute, however many requests come meanwhile."""

import asyncio
from itertools import count

import pytest

from coterie.nodes.gateway.http import idempotency, paths
from coterie.nodes.gateway.http.errors import HttpError
from coterie.nodes.gateway.http.routing import Request, Response
from coterie.nodes.gateway.routes.queues import Received, ReceivedList
from coterie.protocols.allowances import Allowance
from coterie.protocols.users.messages import User
from coterie.protocols.users.rules import NODE, Rights


class Queue:
    """Leases a new message for each receive that gets through the cache."""

    def __init__(self, body="", **options):
        self.allowance = Allowance()
        self.cache, self.body = idempotency.IdempotencyCache(self.allowance, **options), body
        self.ids, self.leased = count(), set()

    async def receive(self, key, rights=NODE):
        headers = {"Idempotency-Key": key}
        request = Request("POST", paths.Target("queue", "q"), headers, b"", rights=rights)
        response = await self.cache.once(request, self._lease)
        response.confirm(True)
        return response.content.messages[0].id

    async def _lease(self):
        await asyncio.sleep(0)
        message = Received(str(next(self.ids)), 1, 1, 0.0, self.body)
        self.leased.add(message.id)

        def confirm(written):
            if not written:
                self.leased.remove(message.id)

        return Response(ReceivedList([message]), confirm=confirm)


@pytest.fixture
def clock(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(idempotency, "now", lambda: clock[0])
    return clock


def test_a_response_is_replayed_for_a_minute_under_load(clock):
    async def main():
        queue = Queue("x" * 4096)
        first = await queue.receive("mine")
        for number in range(10_000):
            await queue.receive(str(number))
        clock[0] = 59.9
        assert await queue.receive("mine") == first
        clock[0] = 60.0
        assert await queue.receive("mine") != first

    asyncio.run(main())


def test_concurrent_receives_with_one_key_lease_one_message():
    async def main():
        queue = Queue()
        assert await asyncio.gather(queue.receive("a"), queue.receive("a")) == ["0", "0"]
        assert queue.leased == {"0"}

    asyncio.run(main())


def test_an_idle_cache_frees_its_responses(monkeypatch):
    async def main():
        queue = Queue()
        await queue.receive("a")
        async with asyncio.timeout(30):
            while queue.cache._timer:
                await asyncio.sleep(0.001)
        assert (queue.cache._cache, queue.cache._cache_bytes) == ({}, 0)

    monkeypatch.setattr(idempotency, "CACHE_S", 0.01)
    asyncio.run(main())


def test_a_full_cache_leaves_a_request_to_the_clusters_records():
    async def main():
        queue = Queue()
        queue.allowance.set_limit(1)
        assert [await queue.receive(key) for key in "aba"] == ["0", "1", "0"]
        assert len(queue.cache._cache) == 1

    asyncio.run(main())


def test_receives_that_waited_together_do_not_overfill_the_cache():
    async def main():
        queue = Queue()
        queue.allowance.set_limit(1)
        await asyncio.gather(*[queue.receive(str(key)) for key in range(100)])
        assert (len(queue.leased), len(queue.cache._cache)) == (100, 1)

    asyncio.run(main())


def test_a_node_with_outdated_rules_replays_nothing_to_a_user():
    async def main():
        queue, user = Queue(knows_users=lambda: False), Rights(User("ann", id=9))
        assert [await queue.receive("a", one) for one in (user, NODE, NODE)] == ["0", "1", "1"]
        with pytest.raises(HttpError) as refused:
            await queue.receive("a", user)
        assert refused.value.status == 503

    asyncio.run(main())
