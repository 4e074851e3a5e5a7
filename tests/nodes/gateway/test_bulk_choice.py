"""The gateway sends bulk writes only where single ones are not needed."""

import asyncio
from types import SimpleNamespace

import pytest

from coterie.clients.cache import cache as cache_api
from coterie.nodes.gateway import cluster as gateway
from coterie.protocols.mesi.messages import Delete, DeleteMany, Written


@pytest.mark.parametrize(
    ("headers", "kind"), [({}, DeleteMany), ({"Idempotency-Key": "k"}, Delete)]
)
def test_keys_go_singly_only_with_an_idempotency_key(headers, kind, monkeypatch):
    sent = []

    async def request_all(channel, calls):
        sent.extend(type(call.operation) for call in calls)
        return [Written(done=False, version=0)] * len(calls)

    async def partitions(channel):
        return range(1, 2)

    async def delete():
        cluster = gateway.Cluster(["tcp://127.0.0.1:1"], "n")
        try:
            cache = cluster.cache("c", SimpleNamespace(headers=headers))
            await cache.delete_many(map(str, range(100)))
        finally:
            await cluster.close()

    monkeypatch.setattr(cache_api, "request_all", request_all)
    monkeypatch.setattr(cache_api, "partitions", partitions)
    monkeypatch.setattr(gateway, "digest_of", lambda request: b"digest")
    asyncio.run(delete())
    assert set(sent) == {kind}
