"""A proxy stops forwarding a connection's requests, but still forwards what the node sends."""

import asyncio
import contextlib

import pytest

import coterie

from support import processes
from support.ports import find_free

pytestmark = pytest.mark.slow

LOCKS, GRANT_PAUSE_S = 60, 0.3


class Proxy:
    def __init__(self, port):
        self.port, self.connections, self.stuck = port, [], []

    async def serve(self, reader, writer):
        from_node, to_node = await asyncio.open_connection("127.0.0.1", self.port)
        self.connections.append(reader)
        with contextlib.suppress(asyncio.CancelledError, OSError):
            await asyncio.gather(self.pump(reader, to_node), self.pump(from_node, writer))

    async def pump(self, reader, writer):
        with contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                if reader not in self.stuck:
                    writer.write(data)


async def put_while_grants_arrive(port, proxy_port):
    proxy = Proxy(port)
    async with (
        await asyncio.start_server(proxy.serve, "127.0.0.1", proxy_port),
        coterie.AsyncClient(f"127.0.0.1:{port}") as other,
        coterie.AsyncClient(f"127.0.0.1:{proxy_port}") as client,
    ):
        locks = [other.lock(str(number)) for number in range(LOCKS)]
        for lock in locks:
            await lock.acquire()
        waits = asyncio.gather(*(client.lock(str(number)).acquire() for number in range(LOCKS)))
        await client.queue("jobs").put(b"")
        async with client.lock("held") as held:
            proxy.stuck = list(proxy.connections)
            put = asyncio.ensure_future(client.queue("jobs").put(b""))
            for lock in locks:
                await lock.release()
                await asyncio.wait([put], timeout=GRANT_PAUSE_S)
            assert put.done() and not held.lost
            await asyncio.gather(put, waits)


def test_notifications_do_not_hide_that_requests_are_stuck(tmp_path):
    port, proxy_port, unreachable, peer, publish = find_free(5)
    options = ("--name", "a", "--bind", f"127.0.0.1:{port}:{peer}:{publish}", "--http-port", 0)
    peers = f"a=127.0.0.1:{unreachable}:{peer}:{publish}"
    with processes.running("node", *options, "--peers", peers, cwd=tmp_path):
        processes.coterie("member", "wait", cwd=tmp_path, COTERIE_ENDPOINTS=f"127.0.0.1:{port}")
        asyncio.run(put_while_grants_arrive(port, proxy_port))
