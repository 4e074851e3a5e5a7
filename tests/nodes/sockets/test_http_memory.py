"""The gateway of a small node holds no more than its shares."""

import asyncio
import json
import os
import socket
import ssl
import subprocess
from pathlib import Path

import pytest
import uvloop

from coterie.nodes.gateway import server
from coterie.nodes.gateway.http import acceptor, connections
from coterie.nodes.gateway.http.certificate import Certificate
from coterie.nodes.gateway.http.routing import Response
from coterie.nodes.memory.buffers import Buffers
from coterie.nodes.memory.shares import LEAST, SMALLEST_NODE_BYTES, Shares

from support.clusters import new_cluster
from support.fixtures import certificate_files  # noqa: F401
from support.http_client import http_request
from support.processes import until

MIB = 1 << 20


def run_gateway(test, tls=None):
    """Await `test(gateway, address)` at a gateway that has the least shares, and no cluster."""

    async def run():
        buffers = Buffers()
        buffers.share_out(SMALLEST_NODE_BYTES, free=0)
        options = server.GatewayOptions("n", ["tcp://127.0.0.1:1"])
        gateway = server.Gateway(options, dict, buffers=buffers)
        with socket.create_server(("127.0.0.1", 0)) as listening:
            await gateway.start(listening, tls)
            try:
                async with asyncio.timeout(60):
                    await test(gateway, listening.getsockname())
            finally:
                await gateway.close()

    uvloop.run(run())


def test_an_upload_without_room_stays_in_its_socket(monkeypatch):
    received = []
    data_received = connections.Connection.data_received

    def count(self, data):
        received.append(len(data))
        data_received(self, data)

    async def test(gateway, address):
        async with gateway._uploads._prompt.reserve(LEAST.http_uploads):
            _, writer = await asyncio.open_connection(*address)
            head = f"PUT /cache/c/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: {MIB}\r\n\r\n"
            writer.write(head.encode() + bytes(MIB))
            while not gateway._uploads._prompt._first.locked():
                await asyncio.sleep(0.01)
            for _ in range(100):
                await asyncio.sleep(0)
            assert 0 < sum(received) < 64 << 10
            writer.transport.abort()

    monkeypatch.setattr(connections.Connection, "data_received", count)
    run_gateway(test)


def test_a_large_read_gets_429_while_others_wait_for_their_callers(monkeypatch):
    async def respond(request):
        return Response(bytes(32 * MIB))

    async def test(gateway, address):
        gateway._dispatch = respond
        lines, writers = [], []
        for _ in range(2):
            reader, writer = await asyncio.open_connection(*address)
            writer.write(b"GET /cache/c/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
            lines.append((await reader.readline()).split()[1])
            writers.append(writer)
            while not gateway._listener._unsent:
                await asyncio.sleep(0.01)
        assert lines == [b"200", b"429"]
        for writer in writers:
            writer.transport.abort()

    monkeypatch.setattr(connections, "STALLED_S", 3_600)
    run_gateway(test)


def test_a_full_node_keeps_fewer_connections_with_tls(monkeypatch, tls):
    chain, key = map(Path, tls.values())
    trusting = ssl.create_default_context(cafile=chain)

    async def test(gateway, address):
        streams = [await asyncio.open_connection(*address, ssl=trusting) for _ in range(6)]
        assert gateway._listener.count <= 3 and gateway._listener.evicted
        for _, writer in streams:
            writer.transport.abort()

    monkeypatch.setattr(acceptor, "TLS_CONNECTIONS_MIN", 3)
    run_gateway(test, Certificate(chain, key))


@pytest.mark.slow
def test_a_node_reports_the_limit_and_the_use_of_each_share():
    with new_cluster(1) as cluster:
        headers = {"Idempotency-Key": "first"}
        batch = {"keys": ["k"]}
        http_request(cluster.http[0], "POST", "/queue/jobs", b"job", headers=headers)
        http_request(cluster.http[0], "POST", "/api/cache/delete?name=c", batch, headers=headers)
        buffers = json.loads(http_request(cluster.http[0], "GET", "/metrics").body)["buffers"]
    assert list(buffers) == list(Shares._fields)
    assert all(buffers[name]["limit_bytes"] >= least for name, least in LEAST._asdict().items())
    without_holder = {name for name, use in buffers.items() if use["used_bytes"] is None}
    assert without_holder == {"superseded_state", "unreserved_requests"}
    for name in ("log_tail", "idempotency_records", "http_stored_responses"):
        assert 0 < buffers[name]["used_bytes"] < MIB, name


SMALL_SHARE = """
from coterie.__main__ import cli
from coterie.nodes.memory.shares import LEAST
from coterie.nodes.memory import buffers

buffers.shares_of = lambda *_: LEAST._replace(idempotency_records=5_000)
cli()
"""


@pytest.mark.slow
def test_new_idempotency_keys_get_429_while_the_records_fill_their_share(monkeypatch):
    class Patched(subprocess.Popen):
        def __init__(self, command, **options):
            if "node" in command:
                command = [command[0], "-P", "-c", SMALL_SHARE, *command[command.index("node") :]]
            super().__init__(command, **options)

    def put(key):
        headers = {"Idempotency-Key": key}
        return http_request(cluster.http[0], "POST", "/queue/jobs", b"job", headers=headers)

    monkeypatch.setattr(subprocess, "Popen", Patched)
    with new_cluster(1) as cluster, cluster.client() as client:
        first = put("first")
        until(lambda: put(os.urandom(8).hex()).status == 429, "the share is full")
        assert "Idempotency-Keys" in put("new").json["message"]
        assert put("first").json == first.json
        client.queue("jobs").put(b"without a key")
