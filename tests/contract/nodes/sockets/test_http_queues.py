"""Queues over HTTP on real nodes: any node takes and gives any message."""

from __future__ import annotations

import base64
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coterie

from support.fixtures import module_client, path_name  # noqa: F401
from support.http_client import Reply, connect, http_request
from support.processes import until

BATCH = "?batch=true"


def put(url: str, name: str, body: Any, query: str = "", **headers: str) -> Reply:
    named = {key.replace("_", "-"): value for key, value in headers.items()}
    return http_request(url, "POST", f"/queue/{name}{query}", body, headers=named)


def receive(url: str, name: str, **body: Any) -> list[dict[str, Any]]:
    reply = http_request(url, "POST", f"/queue/{name}/receive", body)
    assert reply.status == 200, reply
    messages: list[dict[str, Any]] = reply.json["messages"]
    return messages


def say(url: str, name: str, message: dict[str, Any], verb: str, **more: Any) -> Reply:
    path = f"/queue/{name}/{message['id']}/{verb}"
    return http_request(url, "POST", path, {"token": message["token"], **more})


def test_put_at_one_node_received_at_another_acked_at_a_third(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    reply = put(nodes[0], name, b"hello")
    assert reply.status == 200 and len(reply.json["ids"]) == 1
    (message,) = receive(nodes[1], name)
    assert message["body"] == "hello" and message["deliveries"] == 1
    assert message["id"] == reply.json["ids"][0]
    stats = http_request(nodes[2], "GET", f"/queue/{name}").json
    assert (stats["ready"], stats["leased"], stats["name"]) == (0, 1, name)
    assert say(nodes[2], name, message, "ack").json == {"settled": True}
    assert say(nodes[0], name, message, "ack").error == "StaleLease"
    assert client.queue(name).stats()["acked"] == 1


def test_binary_and_text_bodies_are_stored_unchanged(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    binary = bytes(range(256))
    put(nodes[0], name, binary, Content_Type="application/octet-stream")
    put(nodes[0], name, b"", Content_Type="text/plain")
    put(nodes[0], name, b'{"a": 1}', Content_Type="application/json")
    assert len(put(nodes[0], name, ["text", {"b": [2]}, 3, "\u00e9"], BATCH).json["ids"]) == 4
    queue = client.queue(name)
    expected = [binary, b"", b'{"a": 1}', b"text", b'{"b": [2]}', b"3", "\u00e9".encode()]
    assert [seen.body for seen in queue.peek(10)] == expected
    first = receive(nodes[1], name, max=1)[0]
    assert base64.b64decode(first["body_base64"]) == binary and "body" not in first
    assert receive(nodes[1], name, max=10)[0]["body"] == ""


def test_put_honours_priority_delay_and_ttl(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    put(nodes[0], name, b"low", "?priority=-3")
    put(nodes[0], name, b"high", "?priority=3")
    put(nodes[0], name, b"later", "?delay=600")
    put(nodes[0], name, b"gone", "?ttl=0.01&priority=9")
    put(nodes[0], name, b"grouped", "?group=g")
    until(lambda: client.queue(name).stats()["expired"] == 1, "the ttl is over")
    assert client.queue(name).stats()["delayed"] == 1
    got = receive(nodes[0], name, max=5)
    assert [message["body"] for message in got] == ["high", "grouped", "low"]


@pytest.mark.parametrize(
    "query",
    [
        "?priority=200",
        "?delay=-1",
        "?ttl=x",
        "?speed=3",
        "?ttl=0",
        "?priority=inf",
        "?priority=1.5",
        "?priority=nan",
        "?delay=inf",
    ],
)
def test_invalid_requests_are_rejected(nodes: list[str], name: str, query: str) -> None:
    assert put(nodes[0], name, b"a", query).status == 400
    assert http_request(nodes[0], "GET", f"/queue/{name}").status == 404


def test_a_lease_can_be_extended_nacked_and_rejected(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    put(nodes[0], name, b"a")
    (message,) = receive(nodes[0], name)
    assert say(nodes[0], name, message, "extend", seconds=60).status == 200
    assert say(nodes[1], name, message, "nack", delay=0.05).status == 200
    (again,) = receive(nodes[2], name, timeout=10)
    assert again["deliveries"] == 2
    assert say(nodes[0], name, message, "ack").error == "StaleLease"
    assert say(nodes[0], name, again, "reject", reason="unreadable").status == 200
    (dead,) = client.queue(name).dead_letters()
    assert dead.reason == "unreadable"
    for body in ({}, {"token": 0}, {"token": "x"}, {"token": 1, "speed": 2}):
        path = f"/queue/{name}/{again['id']}/ack"
        assert http_request(nodes[0], "POST", path, body).status == 400
    assert http_request(nodes[0], "POST", f"/queue/{name}/abc/ack", {"token": 1}).status == 400


def test_a_long_poll_waits_for_what_comes(nodes: list[str], name: str) -> None:
    with ThreadPoolExecutor(2) as threads:
        waiting = threads.submit(receive, nodes[0], name, timeout=20)
        until(
            lambda: http_request(nodes[1], "GET", f"/queue/{name}").status == 200, "somebody waits"
        )
        put(nodes[2], name, b"a")
        assert [message["body"] for message in waiting.result()] == ["a"]
    assert receive(nodes[1], name) == []
    assert receive(nodes[1], name, timeout=0.05) == []


def test_a_disconnect_releases_the_message(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    queue = client.queue(name)
    put(nodes[0], name, b"first")
    (message,) = receive(nodes[0], name)
    assert say(nodes[0], name, message, "ack").status == 200
    until(lambda: queue.stats()["consumers"] == 0, "the first receive has left")
    caller = connect(nodes[0])
    body = b'{"timeout": 30}'
    head = (
        f"POST /queue/{name}/receive HTTP/1.1\r\nHost: localhost\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    caller.sendall(head.encode() + body)
    until(lambda: queue.stats()["consumers"] == 1, "the caller waits")
    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    caller.close()
    until(lambda: queue.stats()["consumers"] == 0, "nobody waits any more")
    queue.put(b"a")
    assert queue.get(timeout=10).deliveries == 1


def test_a_put_with_an_idempotency_key_is_stored_once(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    first = put(nodes[0], name, b"a", Idempotency_Key="k1")
    assert put(nodes[1], name, b"a", Idempotency_Key="k1").json == first.json
    assert put(nodes[1], name, b"a", Idempotency_Key="k2").json != first.json
    assert put(nodes[1], name, b"b", Idempotency_Key="k1").json != first.json, "another message"
    many = put(nodes[0], name, ["x", "y"], BATCH, Idempotency_Key="k3")
    assert put(nodes[2], name, ["x", "y"], BATCH, Idempotency_Key="k3").json == many.json
    assert client.queue(name).qsize() == 5
    assert put(nodes[0], name, b"a", Idempotency_Key="x" * 256).status == 400


def test_a_repeated_receive_and_ack_are_served_again(nodes: list[str], name: str) -> None:
    put(nodes[0], name, ["a", "b"], BATCH)
    path, key = f"/queue/{name}/receive", {"Idempotency-Key": "r1"}
    first = http_request(nodes[0], "POST", path, {}, headers=key)
    assert http_request(nodes[0], "POST", path, {}, headers=key).json == first.json
    assert receive(nodes[0], name)[0]["body"] == "b"
    (message,) = first.json["messages"]
    path = f"/queue/{name}/{message['id']}/ack"
    for _ in range(2):
        acked = http_request(nodes[0], "POST", path, {"token": message["token"]}, headers=key)
        assert acked.json == {"settled": True}


def test_queue_names_may_contain_slashes_and_route_keywords(
    nodes: list[str], client: coterie.Client
) -> None:
    for name, path in (
        ("a/receive", "a%2Freceive"),
        ("b/7/ack", "b%2F7%2Fack"),
        ("receive", "receive"),
        ("c//d", "c%2F%2Fd"),
        ("\u00e9t\u00e9", "%C3%A9t%C3%A9"),
    ):
        assert put(nodes[0], path, b"x").status == 200
        assert client.queue(name).get(timeout=10).body == b"x"
        assert http_request(nodes[0], "GET", f"/queue/{path}").json["name"] == name
    for bad in ("..", "a%2F..%2Fb", "a%0Ab"):
        assert put(nodes[0], bad, b"x").status == 400
    for method in ("DELETE", "PUT"):
        reply = http_request(nodes[0], method, "/queue/a")
        assert reply.status == 405 and reply.headers["allow"] == "GET, HEAD, POST"


def test_size_length_and_batch_limits_are_enforced(
    nodes: list[str], client: coterie.Client, name: str
) -> None:
    body = bytes(1024 * 1024)
    assert put(nodes[0], name, body).status == 200
    assert client.queue(name).get().body == body
    assert put(nodes[0], name, body + b"x").error == "TooLarge"
    assert put(nodes[0], name, ["x"] * 1_001, BATCH).error == "TooLarge"
    assert put(nodes[0], name, b"[1, 2", BATCH, Content_Type="application/json").status == 400
    assert put(nodes[0], name, [], BATCH).json == {"ids": []}
    small = client.queue(f"{name}-small", max_length=1)
    small.put(b"a")
    full = put(nodes[0], small.name, b"b")
    assert full.status == 429 and full.error == "Full" and full.headers["retry-after"]
    assert http_request(nodes[0], "POST", f"/queue/{name}/receive", {"max": 101}).status == 400
