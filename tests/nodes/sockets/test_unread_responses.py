"""HTTP clients that do not read their responses."""

import asyncio

import pytest
import uvloop
from aiohttp import web

from coterie.nodes.gateway import connections

SIZE = 32 * 2**20


@pytest.mark.parametrize(("limit", "unsent_max"), [(1, 10 * SIZE), (10, SIZE)])
def test_the_oldest_unread_response_is_dropped_at_a_limit(limit, unsent_max, monkeypatch):
    monkeypatch.setattr(connections, "UNSENT_BYTES_MAX", unsent_max)

    async def respond(request):
        return web.Response(body=bytes(SIZE))

    async def run():
        loop = asyncio.get_running_loop()
        listener = connections.Listener(respond, None, loop, limit)
        async with await loop.create_server(listener, "127.0.0.1", 0) as server:
            streams = []
            for _ in range(2):
                reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
                writer.write(b"GET / HTTP/1.0\r\n\r\n")
                await reader.readuntil(b"\r\n\r\n")
                streams.append((reader, writer))
            sizes = []
            for reader, writer in streams:
                sizes.append(len(await reader.read()))
                writer.close()
            return sizes

    first, second = uvloop.run(run())
    assert first < second == SIZE
