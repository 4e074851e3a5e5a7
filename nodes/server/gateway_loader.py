"""Loads the HTTP gateway while the node already runs."""

from __future__ import annotations

import asyncio
import socket
from importlib import import_module

from ..descriptors import with_descriptors
from ..memory.budget import MemoryBudget
from .loading import LoadedNode
from .network import Network
from .status import StatusReporter

SMALL_NODE_BYTES = 768 << 20


async def serve_http(
    node: LoadedNode,
    network: Network,
    reporter: StatusReporter,
    budget: MemoryBudget,
    stopped: asyncio.Future[int],
) -> int:
    """Serve HTTP, if the node has a port for it, until the node stops. Return its exit code."""
    is_local = node.configuration.parent_pipe is not None
    if network.http is not None and is_local and budget.available >= SMALL_NODE_BYTES:
        # A node of a local cluster waits, because the gateway's imports are over a third of its
        # start-up. Others load it at once: their package may be upgraded on disk while they run.
        # So does a small node, because the gateway would not fit into it once it is full.
        await _await_connection(network.http, stopped)
    if network.http is None or stopped.done():
        return await stopped
    # Imported in a thread so that Raft starts at once; HTTP connections queue meanwhile.
    gateway = await asyncio.to_thread(
        with_descriptors, import_module, "..gateway.server", __package__
    )
    serving = gateway.serve(
        node.configuration,
        network.sockets.clients_endpoint,
        network.http,
        reporter.status,
        stopped,
        network.access,
        node.engine,
        node.plugins,
        health_status=reporter.health_status,
        refresh_status=network.census.refresh,
        buffers=budget.buffers,
    )
    return int(await serving)


async def _await_connection(listening: socket.socket, stopped: asyncio.Future[int]) -> None:
    loop, wake = asyncio.get_running_loop(), asyncio.Event()
    stopped.add_done_callback(lambda _: wake.set())
    loop.add_reader(listening.fileno(), wake.set)
    await wake.wait()
    loop.remove_reader(listening.fileno())
