"""Queues over HTTP on real nodes: any node takes and gives any message."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

import coterie
from coterie.nodes.gateway.cluster import Cluster
from coterie.nodes.gateway.http import paths
from coterie.nodes.gateway.http.idempotency import IdempotencyCache
from coterie.nodes.gateway.http.routing import Request
from coterie.nodes.gateway.routes.queues import QueueRoutes
from coterie.protocols.allowances import Allowance

from support.fixtures import module_client, path_name  # noqa: F401
from support.http_client import Reply, http_request


def put(url: str, name: str, body: Any, query: str = "", **headers: str) -> Reply:
    named = {key.replace("_", "-"): value for key, value in headers.items()}
    return http_request(url, "POST", f"/queue/{name}{query}", body, headers=named)


def receive(url: str, name: str, **body: Any) -> list[dict[str, Any]]:
    reply = http_request(url, "POST", f"/queue/{name}/receive", body)
    assert reply.status == 200, reply
    messages: list[dict[str, Any]] = reply.json["messages"]
    return messages


@pytest.mark.slow
def test_an_ack_is_remembered_though_its_caller_hung_up(
    cluster: coterie.LocalCluster, nodes: list[str], name: str
) -> None:
    put(nodes[0], name, b"a")
    (message,) = receive(nodes[0], name)
    target = paths.Target("queue", name)
    body = json.dumps({"token": message["token"]}).encode()
    requested = Request("POST", target, {"Idempotency-Key": "a1"}, body, message["id"])

    async def test() -> None:
        gateway = Cluster(cluster.endpoints, "test")
        queues = QueueRoutes(gateway, IdempotencyCache(Allowance()))
        await gateway.queue(name).stats()  # so that it knows whom to ask
        before = asyncio.ensure_future(queues.ack(requested))
        for _ in range(100):  # it has left, and is hardly answered yet
            await asyncio.sleep(0)
        before.cancel()
        await asyncio.wait([before])
        assert (await queues.ack(requested)).status == 200
        await gateway.close()

    asyncio.run(test())
