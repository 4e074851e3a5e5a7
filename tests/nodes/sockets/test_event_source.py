"""A standard `EventSource` outlasts every transient error, and learns of its own reconnects."""

import asyncio
import http.client
import json
from contextlib import closing, contextmanager
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from aiohttp.test_utils import make_mocked_request

from coterie.nodes.gateway import server
from coterie.nodes.gateway.http import acceptor, routing

from support.fixtures import path_name  # noqa: F401
from support.own_gateway import at_own_gateway

ACCEPT = {"Accept": "text/event-stream"}


@contextmanager
def get(url, topic, headers):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request("GET", f"/topic/{topic}", headers=headers)
        with connection.getresponse() as response:
            yield response


@pytest.mark.parametrize(
    ("limit", "status"),
    [
        ((server, "STREAMS_MAX", 0), 429),
        ((server, "REQUESTS_MAX", 0), 429),
        ((server, "CONNECTIONS_MAX", 0), 503),
        ((acceptor.Acceptor, "_admits", lambda *_: False), 503),
    ],
    ids=["streams", "requests", "connections", "descriptors"],
)
def test_a_transient_error_is_an_event(cluster, name, monkeypatch, limit, status):
    def check(url):
        with get(url, name, {}) as response:
            assert response.status == status and json.load(response)["error"] == "Busy"
        with get(url, name, ACCEPT) as response:
            assert (response.status, response.headers["Content-Type"]) == (200, ACCEPT["Accept"])
            assert response.read().startswith(b'event: error\ndata: {"error":"Busy"')

    monkeypatch.setattr(*limit)
    at_own_gateway(cluster.endpoints, check)


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_the_end_of_a_stream_is_reported(method):
    async def parts():
        yield b"part"

    async def main():
        await server._stream(make_mocked_request(method, "/"), response)

    response = routing.Response(b"", rest=parts(), on_end=Mock())
    asyncio.run(main())
    response.on_end.assert_called_once_with()
