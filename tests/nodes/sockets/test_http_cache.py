"""The /cache routes: binary values, ETags and conditional writes."""

from __future__ import annotations

from itertools import count
from urllib.parse import quote

import pytest

import coterie

from support.http_client import Reply, ask
from support.processes import until

names = (f"http-cache-{number}" for number in count())


@pytest.fixture
def name() -> str:
    """A name nobody else uses."""
    return next(names)


def path(name: str, key: str) -> str:
    return f"/cache/{quote(name, safe='')}/{quote(key)}"


def put(url: str, where: str, value: bytes, **headers: str) -> Reply:
    return ask(url, "PUT", where, value, headers=headers)


def test_a_value_is_written_read_and_removed_at_any_node(
    cluster: coterie.LocalCluster, name: str
) -> None:
    where = path(name, "orders/42")
    missing = ask(cluster.http[0], "GET", where)
    assert missing.status == 404 and missing.error == "NotFound"
    value = bytes(range(256))
    written = put(cluster.http[0], where, value)
    assert written.status == 200 and written.headers["etag"] == f'"{written.json["version"]}"'
    for url in cluster.http:
        found = ask(url, "GET", where)
        assert found.status == 200 and found.body == value
        assert found.headers["etag"] == written.headers["etag"]
        assert found.headers["content-type"] == "application/octet-stream"
        assert found.headers["x-coterie-state"] in ("M", "E", "S", "I")
    assert ask(cluster.http[1], "DELETE", where).json == {"deleted": True}
    assert ask(cluster.http[2], "DELETE", where).json == {"deleted": False}
    assert [ask(url, "GET", where).status for url in cluster.http] == [404] * 3


def test_a_node_keeps_what_is_read_there(cluster: coterie.LocalCluster, name: str) -> None:
    where = path(name, "k")
    put(cluster.http[0], where, b"1")

    def states() -> list[str]:
        return [ask(url, "GET", where).headers["x-coterie-state"] for url in cluster.http]

    until(lambda: states() == ["S", "S", "S"], "a line at each node, shared")
    put(cluster.http[2], where, b"2")
    assert [ask(url, "GET", where).body for url in cluster.http] == [b"2"] * 3


def test_programs_and_http_see_one_cache(cluster: coterie.LocalCluster, name: str) -> None:
    with cluster.client() as client:
        near = client.cache(f"{name}/x", near=10)
        where = path(f"{name}/x", "ä b/c%d")
        near["ä b/c%d"] = b"by a program"
        assert ask(cluster.http[0], "GET", where).body == b"by a program"
        put(cluster.http[1], where, b"")
        assert near["ä b/c%d"] == b"" and ask(cluster.http[2], "GET", where).body == b""


def test_a_write_under_if_match_is_done_once(cluster: coterie.LocalCluster, name: str) -> None:
    url, where = cluster.http[0], path(name, "k")
    first = put(url, where, b"1").headers["etag"]
    second = put(url, where, b"2", **{"If-Match": first})
    assert second.status == 200 and second.headers["etag"] != first
    for stale in (first, '"999999"'):
        refused = put(url, where, b"3", **{"If-Match": stale})
        assert refused.status == 412 and refused.error == "PreconditionFailed"
    assert ask(url, "GET", where).body == b"2"
    assert put(url, where, b"x", **{"If-None-Match": "*"}).status == 412
    assert put(url, path(name, "new"), b"x", **{"If-None-Match": "*"}).status == 200
    assert put(url, path(name, "none"), b"x", **{"If-Match": first}).status == 412


def test_a_value_written_with_a_ttl_ends(cluster: coterie.LocalCluster, name: str) -> None:
    url = cluster.http[0]
    assert put(url, path(name, "k") + "?ttl=3600", b"v").status == 200
    with cluster.client() as client:
        cache = client.cache(name)
        assert cache["k"] == b"v" and cache.touch("k", None)


@pytest.mark.parametrize(
    ("method", "where", "headers", "status"),
    [
        ("PUT", "/cache/c/k?ttl=0", {}, 400),
        ("PUT", "/cache/c/k?ttl=soon", {}, 400),
        ("PUT", "/cache/c/k?life=1", {}, 400),
        ("PUT", "/cache/c/k", {"If-Match": "*"}, 400),
        ("PUT", "/cache/c/k", {"If-Match": 'W/"1"'}, 400),
        ("PUT", "/cache/c/k", {"If-Match": '"1"', "If-None-Match": "*"}, 400),
        ("PUT", "/cache/c/k", {"If-None-Match": '"1"'}, 400),
        ("DELETE", "/cache/c/k", {"If-Match": '"1"'}, 400),
        ("GET", "/cache/c/..", {}, 400),
        ("GET", "/cache/%00/k", {}, 400),
        ("GET", "/cache/c", {}, 404),
        ("GET", "/cache/c/", {}, 404),
        ("POST", "/cache/c/k", {}, 405),
    ],
)
def test_invalid_cache_requests_are_rejected(
    cluster: coterie.LocalCluster, method: str, where: str, headers: dict[str, str], status: int
) -> None:
    body = b"v" if method == "PUT" else None
    refused = ask(cluster.http[0], method, where, body, headers=headers)
    assert refused.status == status and refused.error


def test_a_value_has_at_most_a_mebibyte(cluster: coterie.LocalCluster, name: str) -> None:
    url, where = cluster.http[1], path(name, "k")
    assert put(url, where, b"x" * 1024 * 1024).status == 200
    assert len(ask(url, "GET", where).body) == 1024 * 1024
    assert put(url, where, b"x" * (1024 * 1024 + 1)).status == 413
