"""A flood of cache batches waits at the gateway, and not in its client."""

import asyncio
import json
from unittest.mock import Mock

import pytest

from coterie.nodes.gateway.http import pacing
from coterie.nodes.gateway.http.idempotency import IdempotencyCache
from coterie.nodes.gateway.http.paths import Target
from coterie.nodes.gateway.http.routing import Request
from coterie.nodes.gateway.routes.cache_batches import BatchWindows, CacheBatchRoutes
from coterie.nodes.memory.shares import MOST
from coterie.protocols.allowances import Allowance

KEYS = [str(number) for number in range(1_000)]


@pytest.mark.parametrize(
    ("verb", "body", "admitted"),
    [
        ("get", {"keys": ["a"]}, 16),
        ("delete", {"keys": KEYS}, 5),
        ("set", {"entries": [{"key": key, "value": ""} for key in KEYS]}, 5),
    ],
)
def test_a_batch_beyond_the_window_is_refused_without_effect(verb, body, admitted, monkeypatch):
    monkeypatch.setattr(pacing, "BULK_WAIT_S", 0)
    cluster, stalled = Mock(), Mock(side_effect=lambda *_: asyncio.Future())
    routes = CacheBatchRoutes(
        cluster, IdempotencyCache(Allowance()), BatchWindows(Allowance(MOST.http_batch_reads))
    )
    routes._read = cluster.cache()._write = cluster.cache().delete_many = stalled
    request = Request("POST", Target("api", ""), {}, json.dumps(body).encode(), query={"name": "c"})

    async def run():
        tasks = [asyncio.create_task(getattr(routes, verb)(request)) for _ in range(admitted + 1)]
        await asyncio.sleep(0)
        assert stalled.call_count == admitted
        await asyncio.wait(tasks[-1:])
        assert tasks[-1].exception().status == 429

    asyncio.run(run())
