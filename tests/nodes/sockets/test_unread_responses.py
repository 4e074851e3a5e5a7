"""HTTP clients that do not read their responses."""

import asyncio
import ssl
from pathlib import Path

import pytest
import uvloop

from coterie.nodes.gateway.http import connections, replies
from coterie.nodes.gateway.http.certificate import Certificate
from coterie.protocols.allowances import Allowance

from support.fixtures import certificate_files  # noqa: F401

SIZE = 32 * 2**20


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "unsent_max"), [(1, 10 * SIZE), (10, SIZE)])
@pytest.mark.parametrize("secure", [False, True])
def test_the_oldest_unread_response_is_dropped_at_a_limit(limit, unsent_max, secure, tls):
    chain, key = map(Path, tls.values())
    serving = Certificate(chain, key).context() if secure else None
    trusting = ssl.create_default_context(cafile=chain) if secure else None

    async def respond(request):
        return replies.Reply(bytes(SIZE), 200, {})

    async def run():
        loop = asyncio.get_running_loop()
        listener = connections.Listener(respond, None, loop, limit, Allowance(unsent_max))
        async with await loop.create_server(listener, "127.0.0.1", 0, ssl=serving) as server:
            streams = []
            for _ in range(2):
                reader, writer = await asyncio.open_connection(
                    *server.sockets[0].getsockname(), ssl=trusting
                )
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


def test_small_pipelined_responses_wait_for_their_reader(monkeypatch):
    monkeypatch.setattr(replies, "DELIVERY_S", 0.05)
    count = 2 * SIZE // replies.SMALL_BYTES

    async def run():
        loop, written = asyncio.get_running_loop(), asyncio.Queue()

        async def respond(request):
            return replies.Reply(bytes(SIZE // count), 200, {}, written.put_nowait)

        listener = connections.Listener(respond, None, loop, 1, Allowance())
        async with await loop.create_server(listener, "127.0.0.1", 0) as server:
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n" * count)
            sent = 0
            while sent < count and await written.get():
                sent += 1
            writer.close()
            return sent

    assert 0 < uvloop.run(run()) < count


def test_a_further_large_response_has_no_room_until_the_first_caller_counts_as_stalled(monkeypatch):
    async def respond(request):
        return replies.Reply(bytes(SIZE), 200, {})

    async def run():
        loop = asyncio.get_running_loop()
        listener = connections.Listener(respond, None, loop, 10, Allowance(SIZE))
        async with await loop.create_server(listener, "127.0.0.1", 0) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            monkeypatch.setattr(connections, "STALLED_S", 3_600)
            assert not listener.admits_response(SIZE) and not listener.evicted
            monkeypatch.setattr(connections, "STALLED_S", 0)
            assert listener.admits_response(SIZE) and listener.evicted == 1
            writer.close()

    uvloop.run(run())
