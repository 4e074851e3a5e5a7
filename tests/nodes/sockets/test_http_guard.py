"""What a node refuses over HTTP, and that none of it does harm."""

from __future__ import annotations

import asyncio
import resource
import socket
import time

import pytest
from aiohttp import web

import coterie
from coterie.nodes.gateway.http import guard, replies, uploads
from coterie.nodes.gateway.http.connections import CONNECTIONS_MAX, Listener
from coterie.nodes.gateway.http.routing import BODY_BYTES_MAX
from coterie.protocols.allowances import Allowance

from support.http_client import (
    Reply,
    connect,
    http_request,
    raw,
    read_response,
    take,
)
from support.own_gateway import at_own_gateway

TOKEN = "a-token-of-24-characters"


@pytest.fixture(scope="module")
def node(cluster: coterie.LocalCluster) -> str:
    return cluster.http[0]


def test_a_large_body_is_refused(node: str) -> None:
    fits = b'{"ttl":5}'.ljust(BODY_BYTES_MAX)
    json = {"Content-Type": "application/json"}
    assert http_request(node, "POST", "/session", fits, headers=json).status == 200
    head = "POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    reported = raw(node, f"{head}Content-Length: {BODY_BYTES_MAX + 1}\r\n\r\n".encode())
    assert (reported.status, reported.error) == (413, "TooLarge")
    chunk = b"1000\r\n" + bytes(0x1000) + b"\r\n"
    with connect(node) as connection:
        connection.sendall(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode())
        connection.sendall(chunk * (BODY_BYTES_MAX // 0x1000 + 1))
        assert read_response(connection).status == 413


def test_a_body_that_does_not_come_times_out(
    cluster: coterie.LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "BODY_S", 0.05)
    head = "POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"

    def test(url: str) -> None:
        reply = raw(url, f"{head}Content-Length: 9\r\n\r\n{{".encode())
        assert (reply.status, reply.error) == (408, "Timeout")
        assert reply.headers["connection"] == "close"

    at_own_gateway(cluster.endpoints, test)


def test_requests_may_follow_each_other_on_one_connection(node: str) -> None:
    with connect(node) as connection:
        connection.sendall(b"GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n" * 50)
        replies = [response_within(connection) for _ in range(50)]
    assert {reply.status for reply in replies} == {200}


def response_within(connection: socket.socket) -> Reply:
    """A response of which not one byte more is read than it has."""
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += connection.recv(1)
    length = int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0])
    body = b""
    while len(body) < length:
        body += connection.recv(length - len(body))
    return Reply(int(head.split(b" ")[1]), {}, body)


@pytest.mark.slow
def test_idle_connections_do_no_harm(node: str) -> None:
    wanted = 10_000
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < wanted + 500:
        pytest.skip(f"this system grants {hard} descriptors, {wanted + 500} are needed")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted + 500), hard))
    idle: list[socket.socket] = []
    try:
        for number in range(wanted):
            idle.append(connect(node))
            if number % 1_000 == 0:
                assert take(node, f"idle/{time.monotonic_ns()}").status == 200
        assert take(node, f"idle/{time.monotonic_ns()}").status == 200
        reported = http_request(node, "GET", "/metrics").json["http"]
        assert reported["connections"] <= CONNECTIONS_MAX
        assert reported["connections_evicted"] >= wanted - 2 * CONNECTIONS_MAX
        assert reported["connections_refused"] == 0
    finally:
        for connection in idle:
            connection.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert http_request(node, "GET", "/health").status == 200


def test_a_client_that_does_not_read_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would hold the connection, and what it was given, without end."""
    monkeypatch.setattr(replies, "DELIVERY_S", 0.05)

    async def test() -> None:
        reported: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            return replies.Reply(b"x" * (64 << 20), 200, {}, reported.set_result)

        listener = Listener(handle, None, asyncio.get_running_loop(), 1, Allowance())
        listening = await asyncio.get_running_loop().create_server(listener, "127.0.0.1", 0)
        with socket.create_connection(listening.sockets[0].getsockname()) as caller:
            caller.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            async with asyncio.timeout(20):
                assert await reported is False
                while listener.connections:
                    await asyncio.sleep(0.01)
        listening.close()
        await listener.shutdown(0)

    asyncio.run(test())


def test_tokens_are_compared_in_constant_time(monkeypatch):
    compared = []
    monkeypatch.setattr(guard.hmac, "compare_digest", lambda *pair: compared.append(pair) or True)
    guard.check_token(["Bearer other"], TOKEN)
    assert compared == [(b"other", TOKEN.encode())]
