"""The gateway sends bulk writes only where single ones are not needed."""

import asyncio
from types import SimpleNamespace

import pytest

from coterie.clients.cache import cache as cache_api
from coterie.nodes.gateway import cluster as gateway
from coterie.protocols.features import BULK_WRITES
from coterie.protocols.mesi.messages import Delete, DeleteMany, Written


@pytest.mark.parametrize(
    ("version", "headers", "kind"),
    [
        (BULK_WRITES, {}, DeleteMany),
        (BULK_WRITES - 1, {}, Delete),
        (BULK_WRITES, {"Idempotency-Key": "k"}, Delete),
    ],
)
def test_keys_go_singly_during_an_upgrade_and_with_a_key(version, headers, kind, monkeypatch):
    sent = []

    async def request_all(channel, calls):
        sent.extend(type(call.operation) for call in calls)
        return [Written(done=False, version=0)] * len(calls)

    async def partitions(channel):
        return range(1, 2)

    async def delete():
        cluster = gateway.Cluster(["tcp://127.0.0.1:1"], "n", cluster_version=lambda: version)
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
