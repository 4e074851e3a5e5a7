"""`coterie bench http`: lock throughput over HTTP, and its effect on ZeroMQ clients.

The HTTP client is minimal, so that the node is the bottleneck.
"""

from __future__ import annotations

import asyncio
import json
import socket
from urllib.parse import urlsplit

import click
import msgspec

from ..harness import options
from ..harness.clusters import NODES, read_counters, temporary_cluster
from ..harness.figures import report, table
from ..harness.loops import Load, Operation, measure
from ..harness.processes import Worker, WorkerFailed
from ..harness.runs import in_turns, paired_ratio, run_workers
from ..harness.worker import Parent
from . import lock_load

PROBES = 8
PROBE_RATE = 400.0
"""Operations per second of the `PROBES` ZeroMQ tasks together."""

PROBE_START_S = 30.0
"""The HTTP load outlasts the ZeroMQ tasks' measurement by up to this, while they start."""


class HttpLoad(Load, frozen=True, kw_only=True):
    url: str


class Connection(asyncio.Protocol):
    """One keep-alive connection with one request at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self._response: asyncio.Future[bytes] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(error or ConnectionResetError("the node hung up"))

    def data_received(self, data: bytes) -> None:
        received = self._received = self._received + data
        end = received.find(b"\r\n\r\n")
        if end < 0 or self._response is None:
            return
        at = received.find(b"Content-Length: ") + 16
        length = int(received[at : received.index(b"\r", at)])
        body = received[end + 4 :]
        if len(body) < length:
            return
        self._received = b""
        response, self._response = self._response, None
        if received.startswith(b"HTTP/1.1 200 "):
            response.set_result(body)
        else:
            response.set_exception(RuntimeError(f"the node answered {received!r}"))

    async def request(self, request: bytes) -> bytes:
        """Send a request and return the response body. Raises RuntimeError unless it is a 200."""
        assert self._transport is not None
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return await self._response


def request(method: str, path: str, body: object = None) -> bytes:
    content = b"" if body is None else json.dumps(body).encode()
    kind = "Content-Type: application/json\r\n" if content else ""
    head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{kind}Content-Length: {len(content)}"
    return head.encode() + b"\r\n\r\n" + content


async def lock_operation(url: str, number: int) -> Operation:
    """Alternately acquire and release an uncontended lock."""
    parts = urlsplit(url)
    loop = asyncio.get_running_loop()
    host, port = parts.hostname or "", parts.port or 80
    _, connection = await loop.create_connection(Connection, host, port)
    session = json.loads(await connection.request(request("POST", "/session", {"ttl": 600})))[
        "session"
    ]
    path = f"/lock/bench/{session[:8]}/{number}"  # A killed run leaves its locks held.
    acquire = request("POST", path, {"session": session})
    token = 0

    async def operation() -> None:
        nonlocal token
        if token:
            query = f"?session={session}&token={token}"
            token = 0
            await connection.request(request("DELETE", path + query))
        else:
            token = json.loads(await connection.request(acquire))["token"]

    return operation


async def run(load: HttpLoad, parent: Parent) -> bytes:
    return await measure([await lock_operation(load.url, n) for n in load.numbers], load, parent)


def zeromq_p99_ms(load: HttpLoad, http_rate: float, repeat: int) -> dict[str, list[float]]:
    """Measure ZeroMQ latency in pairs, without and with `http_rate` HTTP operations per second."""
    probe = lock_load.LockLoad(
        endpoints=load.endpoints, seconds=load.seconds, tasks=PROBES, rate=PROBE_RATE
    )
    paced = msgspec.structs.replace(load, seconds=load.seconds + PROBE_START_S, rate=http_rate)

    def p99_ms() -> float:
        return run_workers(lock_load.run, [probe]).figures("probe").p99_ms

    def loaded_p99_ms() -> float:
        with Worker(run, paced) as worker:
            worker.expect("ready")
            worker.signal()
            found = p99_ms()
            if worker.process.poll():
                raise WorkerFailed("the HTTP load failed; see its message above")
            return found

    return in_turns({"idle": p99_ms, "loaded": loaded_p99_ms}, repeat)


@click.command()
@options.integer("--connections", 32, 1, 512, "Connections, each with its own session and lock.")
@options.seconds
@options.choice("--at", "follower", ["leader", "follower"], "Node that receives the HTTP requests.")
@options.repeat
@options.as_json
def http(connections: int, seconds: float, at: str, repeat: int, as_json: bool) -> None:
    """Measure locks over HTTP, and ZeroMQ latency under half of that load."""
    with temporary_cluster("fsync") as cluster:
        leader = cluster.leader()
        url = cluster.http[leader if at == "leader" else (leader + 1) % NODES]
        load = HttpLoad(url=url, endpoints=cluster.endpoints, seconds=seconds, tasks=connections)
        before = read_counters(cluster.endpoints)
        figures = run_workers(run, [load]).figures("http", role="driver")
        p99_ms = zeromq_p99_ms(load, figures.ops_per_s / 2, repeat)
        elections = read_counters(cluster.endpoints).elections_since(before)
    ratio = paired_ratio(p99_ms["loaded"], p99_ms["idle"])
    lines, pairs = [table([figures])], []
    for idle_ms, loaded_ms in zip(p99_ms["idle"], p99_ms["loaded"], strict=True):
        pairs.append({"idle_ms": idle_ms, "loaded_ms": loaded_ms})
        lines.append(f"ZeroMQ p99: {idle_ms:.2f} ms alone, {loaded_ms:.2f} ms with HTTP")
    if ratio is not None:
        lines.append(f"at half of that HTTP load, ZeroMQ's p99 is {ratio:.2f} x its idle value")
    lines.append(f"elections during the run: {elections}")
    found = {"http": figures, "elections": elections, "p99_ratio": ratio, "pairs": pairs}
    report(found, "\n".join(lines), as_json)
