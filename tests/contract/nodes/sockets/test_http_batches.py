"""Managing queues, and many messages or keys at once, over HTTP on real nodes."""

import base64
import json
from urllib.parse import quote

import pytest

from support.fixtures import module_client  # noqa: F401
from support.http_client import http_request, raw

MEBIBYTE = 1 << 20


def encoded(data):
    return base64.b64encode(data).decode()


@pytest.fixture
def name(request):
    return f"batches/{request.node.name[-100:]}/receive"


@pytest.fixture
def api(nodes, name):
    def send(path, body=None, query="", *, method="POST", key=None, node=0, name=name):
        headers = {"Idempotency-Key": key} if key else {}
        target = f"/api/{path}?name={quote(name)}{query}"
        return http_request(nodes[node], method, target, body, headers=headers)

    return send


@pytest.fixture
def lease(nodes, name, client):
    """Puts and receives messages, and returns their receipts."""

    def receive(bodies):
        client.queue(name).put_many(bodies)
        path, found = f"/queue/{quote(name, safe='')}/receive", []
        while len(found) < len(bodies):
            reply = http_request(nodes[1], "POST", path, {"max": 100, "timeout": 20})
            assert reply.json["messages"]
            found += reply.json["messages"]
        return [{"id": message["id"], "token": message["token"]} for message in found]

    return receive


def test_a_configured_setting_is_reset(api, client, name):
    client.queue(name, max_deliveries=3).put(b"a")
    assert api("queue/configure", {"max_deliveries": 7}).json["configured"] == ["max_deliveries"]
    both = {"max_deliveries": 9, "reset": ["max_deliveries"]}
    assert api("queue/configure", both).status == 400
    stats = api("queue/configure", {"reset": ["max_deliveries"]}).json
    assert (stats["settings"]["max_deliveries"], stats["configured"]) == (3, [])


def test_a_queue_is_configured_and_deleted(api, client, name):
    settings = {
        "visibility": 7, "max_deliveries": 2, "max_length": 1, "max_bytes": 99,
        "on_full": "block", "dead_retention": 60, "group_concurrency": 2, "max_rate": "9/s",
        "group_order": False, "group_rate": "3/s",
    }  # fmt: skip
    assert api("queue/configure", settings).json["settings"] == settings
    cleared = {"max_bytes": None, "dead_retention": None}
    assert api("queue/configure", cleared, node=1).json["settings"] == settings | cleared
    assert client.queue(name).stats()["settings"] == settings | cleared
    assert [api("queue/put", {"messages": [{"body": ""}]}).status for _ in "12"] == [200, 429]
    assert [api("queue", method="DELETE").json["deleted"] for _ in "12"] == [True, False]
    assert api("queue", method="GET").status == 404
    assert api("queue/put", {"messages": [{"body": ""}] * 2}, node=1).status == 200


def test_each_message_of_a_put_has_its_own_options(api, client, name):
    messages = [
        {"body": "é", "headers": {"Trace-Id": "ü"}, "group": "g", "dedup_id": "d", "ttl": 600},
        {"body_base64": encoded(b"\xff\0"), "priority": 3},
        {"body": "later", "delay": 600},
    ]
    ids = api("queue/put", {"messages": messages}, key="k").json["ids"]
    assert api("queue/put", {"messages": messages}, key="k", node=2).json["ids"] == ids
    queue = client.queue(name)
    assert queue.put(b"again", dedup_id="d") == ids[0]
    assert [(m.id, m.body, m.headers, m.group) for m in queue.peek(9)] == [
        (ids[1], b"\xff\0", {}, None),
        (ids[0], "é".encode(), {"Trace-Id": "ü"}, "g"),
    ]
    assert queue.stats()["delayed"] == 1


def test_a_plain_put_takes_headers(nodes, client, name):
    def put(headers, body=b"\xff", more=""):
        path = f"/queue/{quote(name, safe='')}?headers={quote(json.dumps(headers))}{more}"
        return http_request(nodes[0], "POST", path, body)

    large = put({"a": "x" * 2000}, [1] * 1000, "&batch=true")
    for reply, status in ((put({"a": 1}), 400), (large, 413)):
        assert reply.status == status and "headers" in reply.json["message"]
    assert put({"a": "b"}).status == 200
    assert [(m.body, m.headers) for m in client.queue(name).peek(9)] == [(b"\xff", {"a": "b"})]


def test_many_messages_are_settled_and_the_stale_ones_named(api, lease, client, name):
    a, b, c, d, e = lease([b""] * 5)
    stale = {**e, "token": 1}
    body = {
        "ack": [stale, a],
        "nack": [{**b, "delay": 600}],
        "extend": [{**c, "seconds": 600}],
        "reject": [{**d, "reason": "no"}],
    }
    for _ in range(2):
        assert api("queue/settle", body, key="k").json == {"settled": 4, "stale": [stale]}
    stats = client.queue(name).stats()
    assert [stats[count] for count in ("acked", "delayed", "leased", "dead")] == [1, 1, 2, 1]
    assert api("queue/settle", body, key="k", name="batches/absent").json["settled"] == 0


def test_a_bad_row_settles_nothing(api, lease, client, name):
    [good] = lease([b""])
    for body, field in (
        ({"ack": [good, {"id": "x", "token": 1}]}, "ack[1].id"),
        ({"ack": [{**good, "delay": 1}]}, "delay"),
        ({"ack": [good], "extend": [good]}, "seconds"),
        ({"ack": [good], "nack": [{**good, "delay": -1}]}, "nack[0].delay"),
        ({"ack": [good] * 1000, "nack": [good]}, "nack"),
    ):
        reply = api("queue/settle", body)
        assert reply.status == 400 and field in reply.json["message"]
    assert client.queue(name).stats()["leased"] == 1


def test_dead_letters_are_read_whole_and_redriven(api, lease):
    bodies = [b"a" * 5000, b"a" * 5000 + b"\xff", b""]
    api("queue/settle", {"reject": [{**one, "reason": "no"} for one in lease(bodies)]})
    a, b, _ = api("queue/messages", query="&dead=true&full=true", method="GET").json["items"]
    assert (a["body"], a["binary"], a["reason"]) == ("a" * 5000, False, "no")
    assert (b["body"], b["binary"]) == (encoded(bodies[1]), True)
    assert api("queue/redrive", query=f"&id={a['id']},x").status == 400
    assert api("queue/redrive", query=f"&id={a['id']},{b['id']}").json == {"count": 2}


def test_many_keys_are_written_read_and_deleted(api, client, name):
    entries = [
        {"key": "a/b", "value": "overwritten"},
        {"key": "a/b", "value": "é", "ttl": 600},
        {"key": "binary", "value_base64": encoded(b"\xff")},
        {"key": "empty", "value": ""},
    ]
    assert api("cache/set", {"entries": entries}, key="k").json == {"count": 3}
    cache, keys = client.cache(name), ["empty", "absent", "binary", "a/b", "empty"]
    assert cache.ttl("a/b") > 500 and cache.ttl("empty") is None
    found = api("cache/get", {"keys": keys}, node=1).json["entries"]
    assert all(one.pop("version") == cache.get_with_meta(one["key"]).version for one in found)
    assert found == [entries[3], entries[2], {"key": "a/b", "value": "é"}]
    for _ in range(2):
        assert api("cache/delete", {"keys": keys}, key="k").json == {"count": 3}
    assert api("cache/set", {"entries": entries}, key="k").json == {"count": 3}
    assert api("cache/get", {"keys": keys}, node=1).json == {"entries": []}


@pytest.mark.parametrize("key", [None, "k"])
def test_each_entry_of_a_large_batch_has_its_own_ttl(api, client, name, key):
    entries = [{"key": str(n), "value": str(n), "ttl": 100 * n} for n in range(1, 201)]
    cache, keys = client.cache(name, near=200), [entry["key"] for entry in entries]
    assert not cache.get_many(keys)
    assert api("cache/set", {"entries": entries}, key=key).json == {"count": 200}
    assert cache.get_many(keys) == {one: one.encode() for one in keys}
    assert [round(cache.ttl(one), -2) for one in ("1", "77", "200")] == [100, 7_700, 20_000]
    assert api("cache/delete", {"keys": [*keys, "absent"]}, key=key).json == {"count": 200}
    assert not cache.get_many(keys)


def test_the_repeat_of_a_large_batch_overwrites_no_later_write(api, client, name):
    entries = [{"key": str(n), "value": "first"} for n in range(200)]
    cache, later = client.cache(name), {str(n): b"later" for n in range(200)}
    for path, body in ("cache/set", {"entries": entries}), ("cache/delete", {"keys": list(later)}):
        assert api(path, body, key="k").json == {"count": 200}
        cache.set_many(later)
        assert api(path, body, key="k", node=1).json == {"count": 200}
        assert cache.get_many(later) == later


def test_an_entry_that_exceeds_the_caches_limit_writes_nothing(api, client, name):
    cache = client.cache(name, max_bytes=MEBIBYTE)
    cache.set("a", b"old")
    entries = [{"key": "a", "value": "new"}, {"key": "b", "value": "x" * 200_000}]
    reply = api("cache/set", {"entries": entries})
    assert reply.status == 413 and "entries[1]" in reply.json["message"]
    assert cache.get("a") == b"old"


@pytest.mark.slow
def test_the_largest_values_fit_and_bodies_are_bounded(api, nodes):
    value = encoded(b"\xff" * MEBIBYTE)
    assert api("queue/put", {"messages": [{"body_base64": value}]}).status == 200
    for key in "abcde":
        assert api("cache/set", {"entries": [{"key": key, "value_base64": value}]}).status == 200
    found = api("cache/get", {"keys": list("abcd")}).json["entries"]
    assert [one["value_base64"] == value for one in found] == [True] * 4
    assert api("cache/get", {"keys": list("abcde")}).status == 413
    head = "POST /api/cache/set?name=a HTTP/1.1\r\nHost: localhost\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {2 * MEBIBYTE + 1}\r\n\r\n"
    assert raw(nodes[0], head.encode()).status == 413


def test_incr(api, client, name):
    assert api("cache/incr", {"key": "n", "create": False}).status == 404
    for _ in range(2):
        assert api("cache/incr", {"key": "n", "ttl": 600}, key="k").json == {"value": 1}
    assert api("cache/incr", {"key": "n", "by": 2**63 - 1}).status == 409
    assert api("cache/incr", {"key": "n", "by": -3}, node=1).json == {"value": -2}
    assert client.cache(name).ttl("n") > 500
    client.cache(name).set("text", b"a")
    assert api("cache/incr", {"key": "text"}).status == 409


def test_an_empty_batch_does_nothing_but_needs_a_name(api, nodes):
    for path, body, expected in (
        ("queue/put", {"messages": []}, {"ids": []}),
        ("queue/settle", {}, {"settled": 0, "stale": []}),
        ("cache/get", {"keys": []}, {"entries": []}),
        ("cache/set", {"entries": []}, {"count": 0}),
        ("cache/delete", {"keys": []}, {"count": 0}),
    ):
        assert api(path, body).json == expected
        assert api(path, body, name="\n").error == "BadName"
        assert "`name`" in http_request(nodes[0], "POST", f"/api/{path}", body).json["message"]


def put_with(**row):
    return "queue/put", {"messages": [{"body": "good"}, {"body": "bad", **row}]}


def set_with(**row):
    return "cache/set", {
        "entries": [{"key": "a", "value": "new"}, {"key": "b", "value": "", **row}]
    }


BAD = [
    ("queue/configure", {"max_length": 5, "visibility": 0}, "visibility"),
    ("queue/configure", {"max_deliveries": None}, "max_deliveries"),
    ("queue/configure", {"max_bytes": 2**41}, "max_bytes"),
    ("queue/configure", {"dead_retention": 1e-9}, "dead_retention"),
    ("queue/configure", {"on_full": "wait"}, "on_full"),
    ("queue/configure", {"visibilty": 1}, "visibilty"),
    ("queue/put", None, "messages"),
    ("queue/put", {"messages": [{"body": ""}] * 1001}, "messages"),
    (*put_with(body=None), "messages[1] body"),
    (*put_with(body_base64=""), "messages[1] body_base64"),
    (*put_with(body=None, body_base64="!"), "messages[1].body_base64"),
    (*put_with(body="x" * (MEBIBYTE + 1)), "messages[1] body"),
    (*put_with(headers={"a": 1}), "messages[1].headers"),
    (*put_with(headers={"a": "x" * 20_000}), "messages[1] headers"),
    (*put_with(group="é" * 200), "messages[1] group"),
    (*put_with(delay=5, ttl=1), "messages[1] ttl"),
    (*set_with(key="\n"), "entries[1].key"),
    (*set_with(ttl=0), "entries[1].ttl"),
    (*set_with(value=None), "entries[1] value"),
    (*set_with(value="x" * (MEBIBYTE + 1)), "entries[1] value"),
    ("cache/get", {"keys": "a"}, "keys"),
    ("cache/delete", {"keys": ["a", ".."]}, "keys[1]"),
    ("cache/incr", {"key": ".."}, "key"),
    ("cache/incr", {"key": "a", "by": 2**63}, "$.by"),
]


def test_bad_input_names_its_field_and_changes_nothing(api, client, name):
    client.cache(name).set("a", b"1")
    for path, body, words in BAD:
        reply = api(path, body)
        assert reply.status in (400, 413), (path, words)
        assert all(word in reply.json["message"] for word in words.split()), reply
    assert api("queue", method="GET").status == 404
    assert dict(client.cache(name).items()) == {"a": b"1"}


def test_a_name_may_end_like_any_of_these_routes(nodes, client):
    for word in ("configure", "put", "settle", "messages", "get", "set", "delete", "incr"):
        assert http_request(nodes[0], "POST", f"/queue/ends%2F{word}", b"a").status == 200
        assert http_request(nodes[0], "GET", f"/queue/ends%2F{word}").json["ready"] == 1
        assert http_request(nodes[0], "PUT", f"/cache/ends/{word}", b"a").status == 201
        assert client.cache("ends").get(word) == b"a"


@pytest.mark.parametrize("verb", ["nack", "reject"])
@pytest.mark.parametrize("tail", ["é" * 100_000, "\ud83d"], ids=["long", "half a character"])
def test_no_reason_refuses_a_settlement(api, lease, nodes, client, name, verb, tail):
    queue, reason = client.queue(name), f"TypeError: no address {tail}"
    queue.configure(max_deliveries=1)
    good, bad, single = lease([b"a", b"b", b"c"])
    settled = api("queue/settle", {"ack": [good], verb: [{**bad, "reason": reason}]})
    assert settled.json == {"settled": 2, "stale": []}
    path = f"/queue/{quote(name, safe='')}/{single.pop('id')}/{verb}"
    assert http_request(nodes[0], "POST", path, {**single, "reason": reason}).status == 200
    queue.put(b"d")
    getattr(queue.get(timeout=5), verb)(reason=reason)
    reasons = [letter.reason for letter in queue.dead_letters()]
    assert len(reasons) == 3
    assert all("TypeError: no address" in one and len(one.encode()) <= 1_024 for one in reasons)
