"""The pure parts of the gateway: paths, names, Host, Origin, tokens, ids, bodies, the document."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from coterie.clients.errors import (
    BadName,
    Busy,
    CoterieError,
    Deadlock,
    Indeterminate,
    LockLost,
    PermissionDenied,
    SessionExpired,
    SettingsDiffer,
    Timeout,
    TooLarge,
    Unavailable,
)
from coterie.nodes.gateway import principals
from coterie.nodes.gateway.dashboard.files import POLICY
from coterie.nodes.gateway.http import guard, paths, slips
from coterie.nodes.gateway.http.errors import HttpError, to_http_error
from coterie.nodes.gateway.http.idempotency import IdempotencyCache
from coterie.nodes.gateway.http.openapi import document
from coterie.nodes.gateway.http.routing import Request, Router, routes_of
from coterie.nodes.gateway.routes.locks import LockBody, LockRoutes
from coterie.nodes.gateway.routes.queues import QueueRoutes
from coterie.nodes.gateway.routes.sessions import SessionBody, SessionRoutes
from coterie.nodes.gateway.server import Gateway, GatewayOptions
from coterie.protocols.allowances import Allowance


def refused(function: Any, *arguments: Any) -> int:
    """The status of the refusal."""
    with pytest.raises(HttpError) as caught:
        function(*arguments)
    assert caught.value.body["error"] and caught.value.body["message"]
    return caught.value.status


@pytest.fixture(scope="module")
def router() -> Router:
    return Gateway(GatewayOptions("n", ["tcp://127.0.0.1:1"]), dict)._router


@pytest.mark.parametrize(
    ("line", "path", "name", "message", "query"),
    [
        ("GET /", "/", "", "", ""),
        ("HEAD /lock", "/lock", "", "", ""),
        ("GET /lock?prefix=a/b", "/lock", "", "", "prefix=a/b"),
        ("GET /lock/", "/lock/{name}", "", "", ""),
        ("GET /lock/orders/42", "/lock/{name}", "orders/42", "", ""),
        ("GET /lock/a%3Fb?session=1", "/lock/{name}", "a%3Fb", "", "session=1"),
        ("GET /lock//a", "/lock/{name}", "/a", "", ""),
        ("GET /lock/a?b?c", "/lock/{name}", "a", "", "b?c"),
        ("PUT /cache/a/b/c", "/cache/{name}/{key}", "a", "b/c", ""),
        ("POST /queue/receive", "/queue/{name}", "receive", "", ""),
        ("POST /queue/a%2Fack", "/queue/{name}", "a%2Fack", "", ""),
        ("POST /queue/receive/receive", "/queue/{name}/receive", "receive", "", ""),
        ("POST /queue/a%2Fb/7/ack", "/queue/{name}/{message}/ack", "a%2Fb", "7", ""),
    ],
)
def test_a_target_is_taken_apart(router, line, path, name, message, query) -> None:
    route, target, second = router.find(*line.split())
    assert (route.path, target.rest, second, target.query) == (path, name, message, query)


@pytest.mark.parametrize(
    ("status", "targets"),
    [
        (400, ["", "*", "lock/a", "xlock/a", "http://node1/lock/a", "node1:443"]),
        (404, ["/cache/a", "/cache/a/", "/cache//k", "/health/", "/openapixjson"]),
        (405, ["/session", "/session/a?b=c", "/queue/a/receive"]),
    ],
)
def test_a_target_without_a_route_is_refused(router, status, targets) -> None:
    for target in targets:
        assert router.find("GET", target) is None
        assert router.refusal("GET", target).status == status


@pytest.mark.parametrize(
    ("raw", "name"),
    [
        ("orders/42", "orders/42"),
        ("orders%2F42", "orders/42"),
        ("orders%2f42", "orders/42"),
        ("a%252Fb", "a%2Fb"),
        ("a%20b", "a b"),
        ("a+b", "a+b"),
        ("%C3%A9t%C3%A9", "été"),
        ("été", "été"),
        ("a//b", "a//b"),
        ("/a", "/a"),
        ("...", "..."),
        ("a.b/..c", "a.b/..c"),
        ("x" * 255, "x" * 255),
        ("%25", "%"),
    ],
)
def test_a_name_is_decoded_once(raw: str, name: str) -> None:
    assert paths.name(raw) == name


@pytest.mark.parametrize(
    "raw",
    [
        "", ".", "..", "%2e", "%2E%2e", "a/../b", "a/%2e%2e/b", "../a", "a/.", "./a", "a%2f..",
        "a%00", "%00", "a%0d%0ab", "a%0A", "a%1f", "a%7f", "%", "a%", "a%2", "a%zz", "%u0041",
        "%ff", "%C3", "%c0%af", "%ed%a0%80", "\udcff", "x" * 256, "%C3%A9" * 128,
    ],
)  # fmt: skip
def test_invalid_names_are_rejected(raw: str) -> None:
    assert refused(paths.name, raw) == 400


def test_query_parameters_are_parsed_and_invalid_ones_rejected() -> None:
    assert paths.parameters("") == {}
    assert paths.parameters("session=a&token=7") == {"session": "a", "token": "7"}
    assert paths.parameters("prefix=") == {"prefix": ""}
    assert paths.parameters("prefix=a%2Fb") == {"prefix": "a/b"}
    assert paths.parameters("a+b=c+d=e") == {"a b": "c d=e"}
    for query in ("a", "a=1&a=2", "a=1&&b=2", "a=%ff", "&".join(f"k{n}=" for n in range(17))):
        assert refused(paths.parameters, query) == 400
    nobody: Any = None
    listing = routes_of(LockRoutes(nobody, nobody))[0]
    assert listing.parse_query("prefix=a&after=1") == {"prefix": "a", "after": "1"}
    assert refused(listing.parse_query, "prefix=a&x=1") == 400


HOSTS = {
    "localhost": True,
    "localhost:8001": True,
    "LOCALHOST": True,
    "localhost.": True,
    "127.0.0.1:8001": True,
    "192.168.1.7": True,
    "[::1]:8001": True,
    "[fe80::1%eth0]": True,
    "node1:8001": True,
    "NODE1": True,
    "evil.example": False,
    "localhost.evil.example": False,
    "127.0.0.1.evil.example": False,
    "localhost:8001@evil.example": False,
    "": False,
    ":8001": False,
    "[::1": False,
    "[::1]x": False,
    "node1:80:80": False,
    "127.1": False,
    "2130706433": False,
}


@pytest.mark.parametrize(("host", "good"), HOSTS.items())
def test_only_known_hosts_are_allowed(host: str, good: bool) -> None:
    assert guard.host_is_allowed(host, frozenset({"node1"})) is good


@pytest.mark.parametrize(
    ("hosts", "origins"),
    [
        (["evil.example"], []),
        ([], []),
        (["localhost", "localhost"], []),
        (["localhost:8001"], ["http://evil.example"]),
        (["localhost:8001"], ["null"]),
        (["localhost:8001"], [""]),
        (["localhost:8001"], ["http://localhost:8002"]),
        (["localhost:8001"], ["http://localhost"]),
        (["localhost:8001"], ["http://localhost:8001", "http://evil.example"]),
        (["localhost:8001"], ["file://localhost:8001"]),
        (["evil.example"], ["http://evil.example"]),
    ],
)
def test_cross_origin_requests_are_refused(hosts: list[str], origins: list[str]) -> None:
    assert refused(guard.check_origin, hosts, origins, ()) == 403


def test_same_origin_requests_are_allowed() -> None:
    guard.check_origin(["localhost:8001"], [], ())
    guard.check_origin(["localhost:8001"], ["http://localhost:8001"], ())
    guard.check_origin(["Node1:8001"], ["https://node1:8001"], frozenset({"node1"}))


@pytest.mark.parametrize(
    "sent",
    [[], ["Bearer wrong"], ["secret"], ["Basic secret"], ["Bearer"], ["Bearer secrets"],
     ["Bearer secre"], ["Bearer secret", "Bearer secret"], ["Bearer secr\u00e9t"]],
)  # fmt: skip
def test_a_wrong_token_is_rejected(sent: list[str]) -> None:
    assert refused(guard.check_token, sent, "secret") == 401


def test_the_right_token_is_accepted() -> None:
    guard.check_token(["Bearer secret"], "secret")
    guard.check_token(["bearer  secret "], "secret")


def test_a_session_id_leads_to_its_client_and_not_back() -> None:
    one, other = "0" * 32, "0" * 31 + "1"
    assert principals.client_of(one) not in (0, principals.client_of(other))
    assert 0 < principals.client_of(one) < 2**64
    assert f"{principals.client_of(one):016x}" not in one
    for wrong in ("", "0" * 31, "0" * 33, "G" * 32, "A" * 32, "0" * 31 + "\n", "é" * 32):
        assert principals.client_of(wrong) == 0


def test_a_key_leads_to_one_id_per_path_and_secret() -> None:
    made = [
        principals.from_key(key, path, secret)
        for key in ("k1", "k2")
        for path in ("session/None", "lock/a")
        for secret in ("", "token")
    ]
    assert len(set(made)) == 8 and all(principals.client_of(one) for one in made)
    assert made[0] == principals.from_key("k1", "session/None", "")


def test_an_invalid_idempotency_key_is_rejected() -> None:
    def requested(key: str) -> Request:
        return Request("POST", paths.Target("session", ""), {"Idempotency-Key": key}, b"")

    assert requested("0b54-1").idempotency_key() == "0b54-1"
    assert requested("7 b").idempotency_key() != "7 b", "that is the key 'b' of user 7"
    assert Request("POST", paths.Target("session", ""), {}, b"").idempotency_key() == ""
    for wrong in ("", " ", "é", "x" * 256, "a\n"):
        assert refused(slips.check, SessionRoutes.open.route, requested(wrong)) == 400


@pytest.mark.parametrize(
    "body",
    [b"[]", b"null", b"1", b"{", b'{"ttl":"30"}', b'{"ttl":0}', b'{"ttl":3601}', b'{"ttl":NaN}',
     b'{"ttl":1e999}', b'{"more":1}', b"\xff", b'{"name":"a\\t"}', b'{"name":"\\n"}', b"[" * 9_000],
)  # fmt: skip
def test_wrong_bodies_are_refused(body: bytes) -> None:
    assert refused(Request("POST", paths.Target("session", ""), {}, body).json, SessionBody) == 400


@pytest.mark.parametrize(
    "body",
    [b'{"timeout":-1}', b'{"timeout":3601}', b'{"shared":1}', b'{"session":1}', b'{"token":1}'],
)
def test_wrong_bodies_of_locks_are_refused(body: bytes) -> None:
    assert refused(Request("POST", paths.Target("lock", "a"), {}, body).json, LockBody) == 400


def test_no_body_is_an_empty_one() -> None:
    assert Request("POST", paths.Target("lock", "a"), {}, b"").json(LockBody) == LockBody()


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (Timeout("x"), 408), (Deadlock("x", cycle=[("1", "2", "a")]), 409), (LockLost("x"), 409),
        (SettingsDiffer("x"), 409), (BadName("x"), 400), (TooLarge("x"), 413), (Busy("x"), 429),
        (Unavailable("x"), 503), (Indeterminate("x"), 503), (PermissionDenied("x"), 403),
        (CoterieError("x"), 503), (SessionExpired("x"), 503),
    ],
)  # fmt: skip
def test_errors_have_a_fitting_status(error: CoterieError, status: int) -> None:
    refusal = to_http_error(error)
    assert refusal.status == status
    assert ("Retry-After" in refusal.headers) is (status in (429, 503))
    assert refusal.body.get("cycle", []) == getattr(error, "cycle", [])


def test_the_openapi_document_lists_every_route() -> None:
    sessions: Any = SessionRoutes(None, "node1", "")  # type: ignore[arg-type]
    routes = routes_of(sessions, LockRoutes(None, sessions))  # type: ignore[arg-type]
    reported = document(routes, "1", token=True)
    assert set(reported["paths"]) == {"/session", "/session/{id}", "/lock", "/lock/{name}"}
    assert set(reported["paths"]["/lock/{name}"]) == {"get", "post", "delete"}
    for methods in reported["paths"].values():
        for operation in methods.values():
            assert operation["security"] == [{"token": []}]
            assert {"200", "401", "403", "429", "503"} <= set(operation["responses"])
    assert {"LockBody", "LockTaken", "SessionOpened", "Error"} <= set(
        reported["components"]["schemas"]
    )


def test_the_dashboard_loads_nothing_from_outside(root) -> None:
    files = sorted((root / "nodes/gateway/dashboard/static").iterdir())
    text = "".join(file.read_text(encoding="utf-8") for file in files)
    assert set(re.findall(r'https?://[^"]*', text)) == {"http://www.w3.org/2000/svg"}
    assert "innerHTML" not in text and "'unsafe-inline'" not in POLICY
    assert POLICY.startswith("default-src 'none'")


def test_a_path_that_is_no_text_is_refused_under_a_key_too() -> None:
    nobody: Any = None
    requested = Request("POST", paths.Target("queue", "\udcff"), {"Idempotency-Key": "k"}, b"")
    with pytest.raises(HttpError) as caught:
        asyncio.run(QueueRoutes(nobody, IdempotencyCache(Allowance())).receive(requested))
    assert caught.value.status == 400
