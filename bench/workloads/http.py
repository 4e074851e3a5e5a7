"""`coterie bench http`: lock throughput over HTTP, and its effect on ZeroMQ clients.

The HTTP client is minimal, so that the node is the bottleneck.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from typing import NamedTuple
from urllib.parse import urlsplit

import click

from ...nodes.local.cluster import LocalCluster
from .. import options
from ..clusters import NODES, read_counters
from ..figures import Figures, Recorder, table
from ..processes import (
    child_main,
    go_signal,
    run_together,
    started,
)
from .load import Load, measure

PROBES = 8
PROBE_RATE = 400.0
"""Operations per second of the `PROBES` ZeroMQ tasks together."""


class Connection(asyncio.Protocol):
    """One keep-alive connection with one request at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self._answer: asyncio.Future[bytes] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error or ConnectionResetError("the node hung up"))

    def data_received(self, data: bytes) -> None:
        received = self._received = self._received + data
        end = received.find(b"\r\n\r\n")
        if end < 0 or self._answer is None:
            return
        at = received.find(b"Content-Length: ") + 16
        length = int(received[at : received.index(b"\r", at)])
        body = received[end + 4 :]
        if len(body) < length:
            return
        self._received = b""
        answer, self._answer = self._answer, None
        if received.startswith(b"HTTP/1.1 200 "):
            answer.set_result(body)
        else:
            answer.set_exception(RuntimeError(f"the node answered {received!r}"))

    async def ask(self, request: bytes) -> bytes:
        """Send a request and return the response body. Raises RuntimeError unless it is a 200."""
        assert self._transport is not None
        self._answer = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return await self._answer


def request(method: str, path: str, body: object = None) -> bytes:
    content = b"" if body is None else json.dumps(body).encode()
    kind = "Content-Type: application/json\r\n" if content else ""
    head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{kind}Content-Length: {len(content)}"
    return head.encode() + b"\r\n\r\n" + content


async def lock_operation(url: str, number: int) -> Callable[[], Awaitable[object]]:
    """Alternately acquire and release an uncontended lock."""
    parts = urlsplit(url)
    loop = asyncio.get_running_loop()
    host, port = parts.hostname or "", parts.port or 80
    _, connection = await loop.create_connection(Connection, host, port)
    session = json.loads(await connection.ask(request("POST", "/session", {"ttl": 600})))["session"]
    path = f"/lock/bench/{session[:8]}/{number}"  # A killed run leaves its locks held.
    acquire = request("POST", path, {"session": session})
    token = 0

    async def operation() -> None:
        nonlocal token
        if token:
            query = f"?session={session}&token={token}"
            token = 0
            await connection.ask(request("DELETE", path + query))
        else:
            token = json.loads(await connection.ask(acquire))["token"]

    return operation


async def run(load: Load) -> Recorder:
    """The load of one process; see `load.run`. `load.endpoints` is one URL."""
    recorder, go = Recorder(), go_signal()
    numbers = range(load.first, load.first + load.tasks)
    operations = [await lock_operation(load.endpoints[0], number) for number in numbers]
    await measure(operations, load, recorder, go)
    return recorder


class Effect(NamedTuple):
    """ZeroMQ's p99 in milliseconds without HTTP and with it."""

    idle_ms: float
    loaded_ms: float


def throughput(url: str, connections: int, seconds: float, endpoints: Sequence[str]) -> Figures:
    recorder = Recorder()
    with started(__name__, [Load([url], connections, seconds)]) as processes:
        before = read_counters(list(endpoints))
        used = run_together(processes)
        cpu_s = read_counters(list(endpoints)).cpu_since(before)
        recorder.merge(processes[0].output())
    return recorder.figures("http", connections, seconds, "fsync", {**cpu_s, "driver": used})


def effect(
    url: str, connections: int, seconds: float, rate: float, endpoints: Sequence[str]
) -> Effect:
    """Measure ZeroMQ latency without and with `rate` HTTP operations per second."""
    probe = Load(list(endpoints), PROBES, seconds, PROBE_RATE)
    idle = _p99(probe)
    with started(__name__, [Load([url], connections, seconds + 4, rate)]) as (process,):
        process.go()
        return Effect(idle, _p99(probe))


def _p99(load: Load) -> float:
    recorder = Recorder()
    with started(Load.__module__, [load]) as processes:
        run_together(processes)
        recorder.merge(processes[0].output())
    return recorder.figures("probe", load.tasks, load.seconds, "", {}).p99_ms


def format_results(
    figures: Figures, pairs: Sequence[Effect], elections: int, *, as_json: bool
) -> str:
    ratio = round(median(pair.loaded_ms / pair.idle_ms for pair in pairs if pair.idle_ms), 3)
    if as_json:
        found = {"http": figures.as_dict(), "elections": elections, "p99_ratio": ratio}
        return json.dumps({**found, "pairs": [pair._asdict() for pair in pairs]})
    lines = [table([figures])]
    for pair in pairs:
        lines.append(f"ZeroMQ p99: {pair.idle_ms:.2f} ms alone, {pair.loaded_ms:.2f} ms with HTTP")
    lines.append(f"at half of that HTTP load, ZeroMQ's p99 is {ratio:.2f} x its idle value")
    lines.append(f"elections during the run: {elections}")
    return "\n".join(lines)


@click.command()
@options.integer("--connections", 32, 1, 512, "Connections, each with its own session and lock.")
@options.seconds
@options.choice("--at", "follower", ["leader", "follower"], "Node that receives the HTTP requests.")
@options.repeat
@options.as_json
def http(connections: int, seconds: float, at: str, repeat: int, as_json: bool) -> None:
    """Measure locks over HTTP, and ZeroMQ latency under half of that load."""
    with LocalCluster(nodes=NODES) as cluster:
        leader = cluster.leader()
        url = cluster.http[leader if at == "leader" else (leader + 1) % NODES]
        before = read_counters(cluster.endpoints)
        figures = throughput(url, connections, seconds, cluster.endpoints)
        pairs = [
            effect(url, connections, seconds, figures.ops_per_s / 2, cluster.endpoints)
            for _ in range(repeat)
        ]
        elections = read_counters(cluster.endpoints).term - before.term
    click.echo(format_results(figures, pairs, elections, as_json=as_json))


if __name__ == "__main__":
    child_main(run, Load)
