"""Sessions and locks over HTTP on real nodes: any node answers for any session."""

from __future__ import annotations

import json
import select
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

import coterie

from support.http_client import (
    Reply,
    connect,
    get_lock,
    http_request,
    open_session,
    release,
    take,
    wait_for_waiters,
)
from support.processes import until

NUMBERS = count()
SHORT_TTL_S = 3
"""Long enough to outlast a few requests on a busy machine."""


def free(url: str, name: str) -> None:
    until(lambda: not get_lock(url, name)["holders"], f"{name} is free")


def test_a_lock_is_acquired_read_and_released_at_different_nodes(
    nodes: list[str], name: str
) -> None:
    session = open_session(nodes[0])
    taken = take(nodes[0], name, session=session)
    assert taken.status == 200 and taken.json["session"] == session
    token = taken.json["token"]
    seen = get_lock(nodes[1], name)
    assert seen["token"] == token and seen["mode"] == "exclusive" and not seen["waiters"]
    assert session not in json.dumps(seen), "the id of a session is a secret"
    assert name in [
        lock["name"] for lock in http_request(nodes[1], "GET", "/lock?prefix=test/").json["locks"]
    ]
    assert release(nodes[2], name, session, token).json == {"released": True}
    assert get_lock(nodes[0], name)["holders"] == []
    assert release(nodes[1], name, session, token).error == "LockLost"


def test_a_session_is_kept_and_ended_at_any_node(nodes: list[str], name: str) -> None:
    session = open_session(nodes[0], ttl=20)
    for url in nodes:
        assert http_request(url, "PUT", f"/session/{session}").json == {
            "session": session,
            "ttl": 20,
        }
    assert take(nodes[1], name, session=session).status == 200
    assert http_request(nodes[2], "DELETE", f"/session/{session}").status == 200
    assert get_lock(nodes[0], name)["holders"] == []
    for url in nodes:
        assert http_request(url, "PUT", f"/session/{session}").error == "SessionExpired"
        assert take(url, name, session=session).status == 404
    assert http_request(nodes[0], "DELETE", f"/session/{session}").status == 200, (
        "it is ended already"
    )


@pytest.mark.slow
def test_a_session_expires_unless_it_is_renewed_at_some_node(nodes: list[str], name: str) -> None:
    kept, left = open_session(nodes[0], ttl=SHORT_TTL_S), open_session(nodes[0], ttl=SHORT_TTL_S)
    assert take(nodes[0], name, session=kept).status == 200
    assert take(nodes[1], f"{name}/left", session=left).status == 200
    turns = iter(range(10_000))

    def expired() -> bool:
        assert http_request(nodes[next(turns) % 3], "PUT", f"/session/{kept}").status == 200
        return not get_lock(nodes[2], f"{name}/left")["holders"]

    until(expired, "the session nobody kept alive has expired")
    assert len(get_lock(nodes[1], name)["holders"]) == 1
    assert http_request(nodes[1], "PUT", f"/session/{left}").status == 404


def test_requests_of_one_session_exclude_each_other(
    nodes: list[str], name: str, threads: ThreadPoolExecutor
) -> None:
    session = open_session(nodes[0])
    token = take(nodes[0], name, "first", session=session).json["token"]
    assert take(nodes[1], name, "second", session=session, timeout=0).error == "Timeout"
    waiting = []
    for number in (1, 2):
        waiting.append(threads.submit(take, nodes[0], name, session=session))
        wait_for_waiters(nodes[0], name, number)
    for future in waiting:
        assert not future.done()
        assert release(nodes[2], name, session, token).status == 200
        assert future.result().json["token"] > token
        token = future.result().json["token"]


def test_each_shared_request_of_a_session_needs_its_release(nodes: list[str], name: str) -> None:
    session = open_session(nodes[0])
    tokens = [take(nodes[0], name, session=session, shared=True).json["token"] for _ in range(2)]
    for token in tokens:
        assert take(nodes[1], name, timeout=0).error == "Timeout"
        assert release(nodes[2], name, session, token).status == 200
    assert get_lock(nodes[2], name)["holders"] == []


def test_a_repeat_gets_the_same_grant(nodes: list[str], name: str) -> None:
    session = open_session(nodes[0])
    first = take(nodes[0], name, "key", session=session).json
    for url in nodes:
        assert take(url, name, "key", session=session, timeout=1).json == first
    other_mode = take(nodes[1], name, "key", session=session, shared=True)
    assert other_mode.error == "SettingsDiffer"
    assert len(get_lock(nodes[2], name)["holders"]) == 1
    release(nodes[1], name, session, first["token"])
    assert get_lock(nodes[2], name)["holders"] == []


def test_a_wait_is_joined_from_other_nodes(
    nodes: list[str], name: str, threads: ThreadPoolExecutor
) -> None:
    holder, session = open_session(nodes[0]), open_session(nodes[0])
    held = take(nodes[0], name, session=holder).json
    requested = [
        threads.submit(take, url, name, "key", session=session) for url in (*nodes, *nodes)
    ]
    wait_for_waiters(nodes[0], name)
    release(nodes[2], name, holder, held["token"])
    replies = [future.result() for future in requested]
    assert {reply.status for reply in replies} == {200}
    assert len({reply.json["token"] for reply in replies}) == 1
    assert release(nodes[0], name, session, replies[0].json["token"]).status == 200
    assert get_lock(nodes[1], name)["holders"] == []


def test_without_a_session_one_is_opened(nodes: list[str], name: str) -> None:
    taken = take(nodes[0], name, ttl=5).json
    assert http_request(nodes[1], "PUT", f"/session/{taken['session']}").json["ttl"] == 5
    assert release(nodes[2], name, taken["session"], taken["token"]).status == 200


def test_shared_locks_are_shared(nodes: list[str], name: str) -> None:
    taken = [take(url, name, shared=True).json for url in nodes]
    assert len({one["token"] for one in taken}) == 1
    seen = get_lock(nodes[0], name)
    assert seen["mode"] == "shared" and len(seen["holders"]) == 3
    assert take(nodes[1], name, timeout=0).error == "Timeout"


@pytest.mark.parametrize("timeout", [0, 0.3])
def test_a_timeout_leaves_no_waiter(nodes: list[str], name: str, timeout: float) -> None:
    held = take(nodes[0], name).json
    refused = take(nodes[1], name, timeout=timeout)
    assert refused.status == 408 and refused.error == "Timeout"
    assert get_lock(nodes[2], name)["waiters"] == []
    assert release(nodes[0], name, held["session"], held["token"]).status == 200


def test_a_disconnect_leaves_no_wait_and_no_session(nodes: list[str], name: str) -> None:
    held = take(nodes[0], name).json
    body = b'{"timeout": 60}'
    head = f"POST /lock/{name} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    with connect(nodes[1]) as connection:
        connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        wait_for_waiters(nodes[0], name)
    wait_for_waiters(nodes[2], name, 0)
    release(nodes[0], name, held["session"], held["token"])
    free(nodes[2], name)


def test_an_undelivered_result_is_undone(nodes: list[str], name: str) -> None:
    """Callers that are gone before the answer: while their session is opened, or their lock taken.
    (One that hangs up with the answer on its way was told, as far as a node can know.)"""
    reset = struct.pack("ii", 1, 0)
    told = set()
    for number in range(30):
        head = f"POST /lock/{name}/{number} HTTP/1.1\r\nHost: localhost\r\n"
        with connect(nodes[number % 3]) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset)
            connection.sendall(f"{head}Content-Length: 0\r\n\r\n".encode())
            if select.select([connection], [], [], 0)[0]:  # this process was descheduled
                told.add(f"{name}/{number}")
    assert len(told) < 30
    # sooner than by the end of their sessions' 30 s
    until(lambda: set(held(nodes[1], name)) <= told, "all are given back", 20)


def held(url: str, prefix: str) -> list[str]:
    reply = http_request(url, "GET", f"/lock?prefix={prefix}")
    return [lock["name"] for lock in reply.json["locks"]]


def test_a_disconnect_spares_a_concurrent_repeat(nodes: list[str], name: str) -> None:
    held, session = take(nodes[0], name).json, open_session(nodes[0])
    body = json.dumps({"session": session, "timeout": 60}).encode()
    head = f"POST /lock/{name} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    head += "Idempotency-Key: key\r\n"
    request = f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body

    def hung_up(connection: socket.socket, url: str) -> None:
        """Hang up, and wait until what the node does about it has reached the cluster."""
        connection.close()
        until(lambda: under_way(url) == 1, "the node has noticed")
        assert take(url, f"{name}/after/{next(NUMBERS)}").status == 200

    connections = [connect(url) for url in nodes]
    for connection, url in zip(connections, nodes, strict=True):
        connection.sendall(request)
        until(lambda url=url: under_way(url) == 2, "it is asked")
        wait_for_waiters(nodes[0], name)
    number = get_lock(nodes[0], name)["waiters"][0]["number"]
    hung_up(connections[1], nodes[1])
    hung_up(connections[0], nodes[0])
    assert [one["number"] for one in get_lock(nodes[0], name)["waiters"]] == [number], (
        "in its place"
    )
    hung_up(connections[2], nodes[2])
    assert get_lock(nodes[0], name)["waiters"] == [], "nobody is there who asks"
    assert http_request(nodes[0], "PUT", f"/session/{session}").status == 200
    release(nodes[0], name, held["session"], held["token"])
    free(nodes[1], name)


def under_way(url: str) -> int:
    """Requests at a node, this one included."""
    return int(http_request(url, "GET", "/metrics").json["http"]["under_way"])


@pytest.mark.slow
def test_waiting_renews_the_session(
    nodes: list[str], name: str, threads: ThreadPoolExecutor
) -> None:
    held, session = take(nodes[0], name).json, open_session(nodes[0], ttl=SHORT_TTL_S)
    other = open_session(nodes[0], ttl=SHORT_TTL_S)
    requested = threads.submit(take, nodes[1], name, session=session, timeout=60)
    wait_for_waiters(nodes[0], name)

    def expired() -> bool:
        return take(nodes[2], f"{name}/other", session=other, timeout=0).status == 404

    until(expired, "the session nobody keeps alive has expired")
    assert len(get_lock(nodes[0], name)["waiters"]) == 1
    release(nodes[0], name, held["session"], held["token"])
    assert requested.result().status == 200


def test_an_idempotency_key_gives_one_session_at_all_nodes(nodes: list[str], name: str) -> None:
    def keyed(url: str, path: str, body: object = None) -> Reply:
        return http_request(url, "POST", path, body, headers={"Idempotency-Key": f"key-of-{name}"})

    opened = [keyed(url, "/session", {"ttl": 9}).json for url in nodes]
    assert len({one["session"] for one in opened}) == 1
    taken = [keyed(url, f"/lock/{name}", {"ttl": 9}).json for url in (*nodes, *nodes)]
    assert len({(one["session"], one["token"]) for one in taken}) == 1
    assert taken[0]["session"] != opened[0]["session"]
    assert len(get_lock(nodes[1], name)["holders"]) == 1
    other = http_request(nodes[0], "POST", "/session", headers={"Idempotency-Key": "another"})
    assert other.json["session"] != opened[0]["session"]


def test_only_the_owner_with_the_token_releases(nodes: list[str], name: str) -> None:
    taken, stranger = take(nodes[0], name).json, open_session(nodes[1])
    session, token = taken["session"], taken["token"]
    assert release(nodes[1], name, stranger, token).error == "LockLost"
    assert release(nodes[1], name, session, token + 1).error == "LockLost"
    assert release(nodes[1], name, "0" * 32, token).error == "SessionExpired"
    for query in ("", f"?session={session}", f"?token={token}", f"?session={session}&token=x",
                  f"?session={session}&token=0", f"?session={session}&token=-1",
                  f"?session={session}&token={10**30}", f"?session={session}&token={'9' * 5_000}",
                  f"?session={session}&token={'0' * 19}1{'9' * 20}"):  # fmt: skip
        assert http_request(nodes[1], "DELETE", f"/lock/{name}{query}").status == 400
    assert get_lock(nodes[2], name)["token"] == token


def test_names_are_decoded_once(nodes: list[str], name: str) -> None:
    taken = http_request(nodes[0], "POST", f"/lock/{name}%2Fa%252Fb%20c").json
    assert get_lock(nodes[1], f"{name}/a%2Fb c")["token"] == taken["token"]
    assert get_lock(nodes[1], f"{name}/a/b c")["token"] == 0


def test_python_and_http_meet_in_one_table(
    cluster: coterie.LocalCluster, nodes: list[str], name: str, threads: ThreadPoolExecutor
) -> None:
    with cluster.client() as client:
        lock = client.lock(name)
        assert lock.acquire()
        first = lock.token
        requested = threads.submit(take, nodes[2], name)
        wait_for_waiters(nodes[0], name)
        lock.release()
        taken = requested.result().json
        assert taken["token"] > first
        assert not lock.acquire(timeout=0.1)
        release(nodes[1], name, taken["session"], taken["token"])
        assert lock.acquire(timeout=30) and lock.token > taken["token"]


def test_waiters_are_served_in_order(
    nodes: list[str], name: str, threads: ThreadPoolExecutor
) -> None:
    held = take(nodes[0], name).json
    requested = []
    for number, url in enumerate((*nodes, *nodes), 1):
        requested.append(threads.submit(take, url, name))
        wait_for_waiters(nodes[0], name, number)
    tokens = []
    for future in requested:
        assert release(nodes[1], name, held["session"], held["token"]).status == 200
        held = future.result().json
        tokens.append(held["token"])
    assert tokens == sorted(set(tokens))


def test_lists_come_in_pages_and_by_prefix(nodes: list[str], name: str) -> None:
    session = open_session(nodes[0])
    for one in "abc":
        take(nodes[0], f"{name}/{one}", session=session)
    listed = http_request(nodes[1], "GET", f"/lock?prefix={name}/&after={name}/a").json
    assert [lock["name"][-1] for lock in listed["locks"]] == ["b", "c"] and not listed["more"]
    assert http_request(nodes[1], "GET", "/lock?x=1").status == 400
