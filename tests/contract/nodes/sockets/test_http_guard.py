"""What a node refuses over HTTP, and that none of it does harm."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import coterie

from support.clusters import new_cluster
from support.http_client import (
    connect,
    get_lock,
    http_request,
    open_session,
    raw,
    read_response,
)
from support.processes import until

METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS")
PATHS = (
    "/", "/metrics", "/openapi.json", "/session", "/session/" + "0" * 32, "/lock", "/lock/a",
    "/lock/a?session=" + "0" * 32 + "&token=1", "/nothing",
)  # fmt: skip
FOREIGN = (
    {"Host": "evil.example"},
    {"Host": "localhost.evil.example:8001"},
    {"Origin": "http://evil.example"},
    {"Origin": "null"},
)
TOKEN = "a-token-of-24-characters"


@pytest.fixture(scope="module")
def node(cluster: coterie.LocalCluster) -> str:
    return cluster.http[0]


@pytest.fixture(scope="module")
def guarded() -> Iterator[coterie.LocalCluster]:
    """A cluster of one node that asks for a token."""
    with new_cluster(1, env={"COTERIE_HTTP_TOKEN": TOKEN}) as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("headers", FOREIGN, ids=lambda headers: next(iter(headers.values())))
def test_foreign_pages_are_refused_whatever_they_ask(
    node: str, path: str, headers: dict[str, str]
) -> None:
    session = open_session(node)
    for method in METHODS:
        reply = http_request(node, method, path.replace("0" * 32, session), headers=headers)
        assert reply.status == 403, (method, reply)
    assert http_request(node, "PUT", f"/session/{session}").status == 200


def test_health_is_public(node: str) -> None:
    for path in ("/health", "/live"):
        for headers in FOREIGN:
            assert http_request(node, "GET", path, headers=headers).status == 200
        assert http_request(node, "DELETE", path, headers=FOREIGN[0]).status == 403


def test_our_own_page_may_ask(node: str) -> None:
    assert http_request(node, "GET", "/lock", headers={"Origin": node}).status == 200


@pytest.mark.parametrize(
    "lines",
    ["", "Host: localhost\r\nHost: localhost\r\n", "Host:\r\n"],
    ids=["none", "two", "empty"],
)
def test_one_host_is_named(node: str, lines: str) -> None:
    reply = raw(node, f"GET /lock HTTP/1.1\r\n{lines}\r\n".encode())
    assert reply.status in (400, 403) and reply.error


def test_a_token_is_required(guarded: coterie.LocalCluster) -> None:
    (url,) = guarded.http
    bearing = {"Authorization": f"Bearer {TOKEN}"}
    for path in PATHS:
        for method in METHODS:
            if path == "/" and method in ("GET", "HEAD"):
                continue
            for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": TOKEN}):
                reply = http_request(url, method, path, headers=headers)
                assert reply.status == 401, (method, path, reply)
                assert reply.headers["www-authenticate"] == "Bearer"
    assert http_request(url, "GET", "/").status == http_request(url, "GET", "/health").status == 200
    assert http_request(url, "GET", "/lock", headers=bearing).status == 200
    assert http_request(url, "POST", "/lock/a", headers=bearing).status == 200
    assert (
        http_request(url, "GET", "/lock", headers={**bearing, "Host": "evil.example"}).status == 403
    )


def test_the_token_is_never_revealed(guarded: coterie.LocalCluster) -> None:
    (url,) = guarded.http
    bearing = {"Authorization": f"Bearer {TOKEN}"}
    session = http_request(url, "POST", "/session", headers=bearing).json["session"]
    for path in ("/health", "/metrics", "/openapi.json", "/lock", "/"):
        reported = http_request(url, "GET", path, headers=bearing).body.decode()
        assert TOKEN not in reported and session not in reported
    for path in Path(guarded.data_dir).rglob("*"):
        if path.is_file():
            content = path.read_bytes()
            assert TOKEN.encode() not in content and session.encode() not in content, path


BAD_NAMES = (
    "", ".", "..", "%2e%2e", "a/../b", "../a", "a%00", "%0d%0aX-Injected:%201", "a%0ab", "%7f",
    "%", "%zz", "%ff", "%C3", "x" * 256, "%61" * 256,
)  # fmt: skip


@pytest.mark.parametrize("name", BAD_NAMES)
def test_bad_names_are_refused(node: str, name: str) -> None:
    for method in ("GET", "POST"):
        reply = http_request(node, method, f"/lock/{name}")
        assert (reply.status, reply.error) == (400, "BadName"), (method, reply)
    query = "?session=" + "0" * 32 + "&token=1"
    assert http_request(node, "DELETE", f"/lock/{name}{query}").status == 400
    assert "x-injected" not in http_request(node, "GET", f"/lock/{name}").headers


@pytest.mark.parametrize(
    "target",
    [b"/lock/a\x00b", b"/lock/a\x01", b"/lock/a\r", b"/lock/a b", b"lock", b"*", b"//", b"?",
     b"http://evil.example/lock", b"/lock/" + b"a" * 10_000, b"/\xff"],
)  # fmt: skip
def test_raw_targets_do_no_harm(node: str, target: bytes) -> None:
    reply = raw(node, b"GET " + target + b" HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert 400 <= reply.status < 500 and reply.error


@pytest.mark.parametrize(
    "sent",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(64),
        b"GET / HTTP/9.9\r\n\r\n",
        b"FROB /lock HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /lock HTTP/1.1\r\nHost: localhost\r\nbad header\r\n\r\n",
        b"GET /lock HTTP/1.1\r\nHost: localhost\r\nX: " + b"x" * 20_000 + b"\r\n\r\n",
        b"GET /lock HTTP/1.1\r\nHost: localhost\r\n" + b"X: y\r\n" * 200 + b"\r\n",
        b"POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n"
        b"Transfer-Encoding: chunked\r\nContent-Type: application/json\r\n\r\n{}",
        b"POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\nContent-Length: 3\r\n"
        b"Content-Type: application/json\r\n\r\n{} ",
        b"POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n"
        b"Content-Type: application/json\r\n\r\n",
        b"POST /session HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n"
        b"Content-Type: application/json\r\n\r\nzz\r\n",
    ],
    ids=["tls", "version", "method", "header", "long", "many", "CL+TE", "CL+CL", "CL", "chunk"],
)
def test_malformed_http_is_rejected(node: str, sent: bytes) -> None:
    reply = raw(node, sent)
    assert 400 <= reply.status < 500 and reply.error
    assert http_request(node, "GET", "/live").status == 200


@pytest.mark.parametrize(
    "kind",
    ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data", "", "application/",
     "application/jsonp", "text/plain;application/json"],
)  # fmt: skip
def test_only_json_is_taken(node: str, kind: str) -> None:
    headers = {"Content-Type": kind}
    for path in ("/session", "/lock/json-only"):
        reply = http_request(node, "POST", path, b'{"ttl": 5}', headers=headers)
        assert (reply.status, reply.error) == (415, "UnsupportedMediaType")
    assert not get_lock(node, "json-only")["holders"]
    good = {"Content-Type": "application/json; charset=utf-8"}
    assert http_request(node, "POST", "/session", b'{"ttl": 5}', headers=good).json["ttl"] == 5


def test_a_compressed_body_is_refused(node: str) -> None:
    headers = {"Content-Type": "application/json", "Content-Encoding": "gzip"}
    assert http_request(node, "POST", "/session", b"\x1f\x8b", headers=headers).status == 415


def test_expect_continue_is_honoured(node: str) -> None:
    head = "POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    with connect(node) as connection:
        connection.sendall(f"{head}Content-Length: 9\r\nExpect: 100-continue\r\n\r\n".encode())
        until(lambda: connection.recv(64, socket.MSG_PEEK).endswith(b"\r\n\r\n"), "100 Continue")
        assert connection.recv(64).startswith(b"HTTP/1.1 100 ")
        connection.sendall(b'{"ttl":5}')
        assert read_response(connection).json["ttl"] == 5
    assert raw(node, f"{head}Content-Length: 2\r\nExpect: tea\r\n\r\n{{}}".encode()).status == 417


def test_a_body_may_come_in_drips(node: str) -> None:
    head = "POST /session HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    with connect(node) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(f"{head}Content-Length: 9\r\n\r\n".encode())
        for byte in b'{"ttl":5}':
            connection.send(bytes([byte]))
        assert read_response(connection).json["ttl"] == 5


def test_other_methods_are_refused(node: str) -> None:
    allowed = {
        "/session": "POST", "/session/" + "0" * 32: "PUT, DELETE", "/lock": "GET, HEAD",
        "/lock/a": "GET, HEAD, POST, DELETE", "/health": "GET, HEAD", "/metrics": "GET, HEAD",
    }  # fmt: skip
    for path, methods in allowed.items():
        for method in set(METHODS) - set(methods.split(", ")):
            reply = http_request(node, method, path)
            assert (reply.status, reply.headers["allow"]) == (405, methods), (method, path)
    assert http_request(node, "GET", "/nothing").error
    assert http_request(node, "PUT", "/lock/a/").error
    for path in ("/nothing", "/health/", "/Lock", "/lock%2Fa", "/session//"):
        assert http_request(node, "GET", path).status in (404, 405)


def test_head_responds_like_get_without_a_body(node: str) -> None:
    for path in ("/health", "/live", "/lock", "/openapi.json"):
        head, get = http_request(node, "HEAD", path), http_request(node, "GET", path)
        assert head.status == get.status == 200 and not head.body
        assert head.headers["content-type"] == get.headers["content-type"]


def test_responses_carry_no_more_than_they_should(node: str) -> None:
    reply = http_request(node, "GET", "/lock")
    assert reply.headers["server"] == "coterie"
    assert reply.headers["x-content-type-options"] == "nosniff"
    assert reply.headers["cache-control"] == "no-store"
    assert "access-control-allow-origin" not in reply.headers
    page = http_request(node, "GET", "/")
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert "default-src 'none'" in page.headers["content-security-policy"]


def test_a_node_connects_to_no_address_that_a_request_names(node):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        url = f"http://{address}/"
        for line in (f"GET {url}live", f"CONNECT {address}"):
            raw(node, f"{line} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
        headers = {"Host": address, "Referer": url, "Content-Location": url}
        assert (
            http_request(node, "POST", "/queue/urls?batch=true", [url], headers=headers).status
            == 200
        )
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


@pytest.mark.parametrize("chunked", [False, True])
def test_a_client_that_offers_http2_keeps_its_body(nodes: list[str], chunked: bool) -> None:
    """As `curl --http2` and Java's HttpClient do. It sets the lowest version of aiohttp."""
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}
    with closing(HTTPConnection(nodes[0].removeprefix("http://"), timeout=10)) as connection:
        for value in (b"small", b"large" * 100_000):
            connection.request("PUT", "/cache/h2c/k", iter([value]) if chunked else value, offer)
            connection.getresponse().read()
            connection.request("GET", "/cache/h2c/k", headers=offer)
            assert connection.getresponse().read() == value
