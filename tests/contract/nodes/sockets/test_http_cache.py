"""The /cache routes: binary values, ETags and conditional writes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

import coterie

from support.http_client import Reply, http_request
from support.processes import until


def path(name: str, key: str) -> str:
    return f"/cache/{quote(name, safe='')}/{quote(key)}"


def put(url: str, where: str, value: bytes, **headers: str) -> Reply:
    return http_request(url, "PUT", where, value, headers=headers)


def test_a_value_is_written_read_and_removed_at_any_node(
    cluster: coterie.LocalCluster, name: str
) -> None:
    where = path(name, "orders/42")
    missing = http_request(cluster.http[0], "GET", where)
    assert missing.status == 404 and missing.error == "NotFound"
    value = bytes(range(256))
    written = put(cluster.http[0], where, value)
    assert written.status == 201 and written.headers["etag"] == f'"{written.json["version"]}"'
    for url in cluster.http:
        found = http_request(url, "GET", where)
        assert found.status == 200 and found.body == value
        assert found.headers["etag"] == written.headers["etag"]
        assert found.headers["content-type"] == "application/octet-stream"
        assert found.headers["x-coterie-state"] in ("M", "E", "S", "I")
    assert http_request(cluster.http[1], "DELETE", where).json == {"deleted": True}
    assert http_request(cluster.http[2], "DELETE", where).json == {"deleted": False}
    assert [http_request(url, "GET", where).status for url in cluster.http] == [404] * 3


def test_a_node_keeps_what_is_read_there(cluster: coterie.LocalCluster, name: str) -> None:
    where = path(name, "k")
    put(cluster.http[0], where, b"1")

    def states() -> list[str]:
        return [http_request(url, "GET", where).headers["x-coterie-state"] for url in cluster.http]

    until(lambda: states() == ["S", "S", "S"], "a line at each node, shared")
    put(cluster.http[2], where, b"2")
    assert [http_request(url, "GET", where).body for url in cluster.http] == [b"2"] * 3


def test_programs_and_http_see_one_cache(cluster: coterie.LocalCluster, name: str) -> None:
    with cluster.client() as client:
        near = client.cache(f"{name}/x", near=10)
        where = path(f"{name}/x", "ä b/c%d")
        near["ä b/c%d"] = b"by a program"
        assert http_request(cluster.http[0], "GET", where).body == b"by a program"
        put(cluster.http[1], where, b"")
        assert near["ä b/c%d"] == b"" and http_request(cluster.http[2], "GET", where).body == b""


def test_a_write_under_if_match_is_done_once(cluster: coterie.LocalCluster, name: str) -> None:
    url, where = cluster.http[0], path(name, "k")
    first = put(url, where, b"1").headers["etag"]
    second = put(url, where, b"2", **{"If-Match": first})
    assert second.status == 200 and second.headers["etag"] != first
    for stale in (first, '"999999"'):
        refused = put(url, where, b"3", **{"If-Match": stale})
        assert refused.status == 412 and refused.error == "PreconditionFailed"
    assert http_request(url, "GET", where).body == b"2"
    assert put(url, where, b"x", **{"If-None-Match": "*"}).status == 412
    assert put(url, path(name, "new"), b"x", **{"If-None-Match": "*"}).status == 201
    assert put(url, path(name, "none"), b"x", **{"If-Match": first}).status == 412


@pytest.mark.parametrize(
    ("method", "headers", "if_present", "if_absent"),
    [
        ("GET", {"If-None-Match": '"a,b", W/TAG'}, 304, 404),
        ("HEAD", {"If-None-Match": "*"}, 304, 404),
        ("GET", {"If-None-Match": '"0"'}, 200, 404),
        ("GET", {"If-Match": '"0"', "If-None-Match": "TAG"}, 412, 404),
        ("GET", {"Range": "bytes=0-0"}, 200, 404),
        ("PUT", {}, 200, 201),
        ("PUT", {"If-Match": "*"}, 200, 412),
        ("PUT", {"If-Match": '"0", TAG'}, 200, 412),
        ("PUT", {"If-Match": "W/TAG"}, 412, 412),
        ("PUT", {"If-Match": '"9999999999999999999"'}, 412, 412),
        ("PUT", {"If-Match": "7"}, 400, 400),
        ("PUT", {"If-Match": "TAG", "If-None-Match": "*"}, 412, 412),
        ("PUT", {"If-None-Match": "TAG"}, 412, 201),
        ("PUT", {"Content-Range": "bytes 2-4/10"}, 400, 400),
        ("DELETE", {"If-None-Match": "*"}, 412, 200),
        ("DELETE", {"If-Match": "*"}, 200, 412),
        ("DELETE", {"If-Match": '"0"'}, 412, 412),
        ("DELETE", {"If-Match": "TAG"}, 400, 412),
    ],
)
def test_conditional_requests_follow_their_preconditions(
    cluster, name, method, headers, if_present, if_absent
):
    url, where = cluster.http[0], path(name, "k")
    tag = put(url, where, b"old").headers["etag"]
    headers = {key: value.replace("TAG", tag) for key, value in headers.items()}
    body = b"new" if method == "PUT" else None
    assert http_request(url, method, where, body, headers=headers).status == if_present
    assert http_request(url, method, where + "2", body, headers=headers).status == if_absent
    changed = method in ("PUT", "DELETE") and if_present == 200
    assert (http_request(url, "GET", where).body != b"old") == changed


def test_concurrent_writers_have_one_winner(cluster, name):
    def race(**headers):
        with ThreadPoolExecutor(6) as pool:
            replies = pool.map(lambda url: put(url, where, b"v", **headers), cluster.http * 2)
        return sorted(reply.status for reply in replies)

    where = path(name, "k")
    assert race() == [200] * 5 + [201]
    tag = http_request(cluster.http[0], "GET", where).headers["etag"]
    assert race(**{"If-Match": tag}) == [200] + [412] * 5


@pytest.mark.parametrize("condition", [{"If-Match": "*"}, {"If-None-Match": '"0"'}])
def test_a_condition_that_stays_true_never_loses_a_race(cluster, name, condition):
    where = path(name, "k")
    put(cluster.http[0], where, b"v")
    with ThreadPoolExecutor(48) as pool:
        replies = list(pool.map(lambda url: put(url, where, b"v", **condition), cluster.http * 48))
    assert {reply.status for reply in replies} == {200}
    assert len({reply.headers["etag"] for reply in replies}) == len(replies)


def test_a_value_written_with_a_ttl_ends(cluster: coterie.LocalCluster, name: str) -> None:
    url = cluster.http[0]
    assert put(url, path(name, "k") + "?ttl=1h", b"v").status == 201
    with cluster.client() as client:
        cache = client.cache(name)
        assert cache["k"] == b"v" and cache.touch("k", None)


@pytest.mark.parametrize(
    ("method", "where", "headers", "status"),
    [
        ("PUT", "/cache/c/k?ttl=0", {}, 400),
        ("PUT", "/cache/c/k?ttl=soon", {}, 400),
        ("PUT", "/cache/c/k?life=1", {}, 400),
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
    refused = http_request(cluster.http[0], method, where, body, headers=headers)
    assert refused.status == status and refused.error


def test_a_value_has_at_most_a_mebibyte(cluster: coterie.LocalCluster, name: str) -> None:
    url, where = cluster.http[1], path(name, "k")
    assert put(url, where, b"x" * 1024 * 1024).status == 201
    assert len(http_request(url, "GET", where).body) == 1024 * 1024
    assert put(url, where, b"x" * (1024 * 1024 + 1)).status == 413


def test_a_write_that_names_a_version_keeps_the_expiry(cluster, client, name):
    cache, url, where = client.cache(name), cluster.http[0], path(name, "k")
    version = cache.set("k", b"1", ttl=600)
    etag = put(url, where, b"2", **{"If-Match": f'"{version}"'}).headers["etag"]
    assert 540 < cache.ttl("k") <= 600
    assert put(url, where + "?ttl=3600", b"3", **{"If-Match": etag}).status == 200
    assert cache.ttl("k") > 600
    assert put(url, where, b"4", **{"If-Match": "*"}).status == 200
    assert cache.ttl("k") is None
