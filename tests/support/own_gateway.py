"""Runs an HTTP gateway in the test's process."""

import asyncio
import socket
from collections.abc import Callable, Sequence

from coterie.nodes.gateway.server import Gateway, GatewayOptions


def at_own_gateway(endpoints: Sequence[str], test: Callable[[str], None]) -> None:
    """Ask a gateway in this process, given its URL: a test may change its time-outs."""

    async def run() -> None:
        gateway = Gateway(GatewayOptions("own", endpoints), dict)
        with socket.create_server(("127.0.0.1", 0)) as listening:
            await gateway.start(listening)
            try:
                port = listening.getsockname()[1]
                await asyncio.to_thread(test, f"http://127.0.0.1:{port}")
            finally:
                await gateway.close()

    asyncio.run(run())
