"""A request that may mean something else than it says is refused, and changes nothing."""

import json
from urllib.parse import quote

import pytest

from support.http_client import get_lock, http_request, open_session, take


@pytest.fixture
def url(nodes):
    return nodes[0]


@pytest.fixture
def flat(name):
    """A name without slashes."""
    return name.replace("/", "-")


@pytest.mark.parametrize("kind", ["queue", "topic"])
def test_a_guessed_route_of_a_queue_or_topic_is_refused(url, client, flat, kind):
    for tail in ("messages", "put", "publish", "anything", "", "7/ack/", "a/receive"):
        for method, body in (("POST", {}), ("GET", None)):
            reply = http_request(url, method, f"/{kind}/{flat}/{tail}", body)
            assert reply.status == 404 and "%2F" in reply.json["message"], tail
    assert http_request(url, "GET", f"/api/queues?search={flat}").json["total"] == 0
    with client.topic(f"{flat}/put").subscribe() as messages:
        assert http_request(url, "POST", f"/{kind}/{flat}%2Fput", b"meant").status == 200
        meant = messages if kind == "topic" else client.queue(f"{flat}/put")
        assert meant.get(timeout=30).body == b"meant"


@pytest.mark.parametrize(
    "guess", ["{}/acquire", "{}/Release", "{}/try-lock", "{}/status", "{}/", "/{}", "acquire/{}"]
)
def test_a_guessed_route_of_a_lock_is_refused(url, client, name, guess):
    path = guess.format(name)
    with client.lock(name):
        assert http_request(url, "POST", f"/lock/{path}", {"timeout": 0}).error == "NotFound"
        assert http_request(url, "GET", f"/lock/{path}").error == "NotFound"
    assert http_request(url, "POST", f"/lock/{quote(path, safe='')}", {"ttl": 5}).status == 200
    assert client.lock(path).locked()


@pytest.mark.parametrize("key", ["apple/", "apple/ttl", "apple/incr"])
def test_a_guessed_route_of_a_key_is_refused(url, client, flat, key):
    for method, body in (("PUT", b"60"), ("GET", None), ("DELETE", None)):
        assert http_request(url, method, f"/cache/{flat}/{key}", body).status == 400
    assert client.cache(flat).get(key) is None
    assert http_request(url, "PUT", f"/cache/{flat}/{quote(key, safe='')}", b"1").status == 201
    assert client.cache(flat).get(key) == b"1"


@pytest.mark.parametrize("job", [[1, 2], ["ada", "bob"], []])
def test_a_json_list_must_say_whether_it_is_a_batch(url, client, flat, job):
    for query in ("", "?batch=yes", "?batch="):
        refused = http_request(url, "POST", f"/queue/{flat}{query}", job)
        assert refused.status == 400 and "batch" in refused.json["message"]
    assert http_request(url, "POST", f"/queue/{flat}?batch=false", job).status == 200
    assert http_request(url, "POST", f"/queue/{flat}?batch=true", job).status == 200
    stored = [message.body.decode() for message in client.queue(flat).peek(10)]
    assert stored == [json.dumps(job), *map(str, job)]


def test_a_batch_must_be_a_list(url, flat):
    assert http_request(url, "POST", f"/queue/{flat}?batch=true", {"a": 1}).status == 400


def test_a_topic_takes_a_json_list_as_one_message(url, client, flat):
    with client.topic(flat).subscribe() as messages:
        assert http_request(url, "POST", f"/topic/{flat}", [1, 2]).status == 200
        assert messages.get(timeout=30).body == b"[1, 2]"


@pytest.mark.parametrize("query", ["delay=3M", "ttl=3M", "delay=2&ttl=1", "dely=2"])
def test_a_slip_in_a_put_is_refused(url, flat, query):
    assert http_request(url, "POST", f"/queue/{flat}?{query}", b"job").status == 400
    assert http_request(url, "GET", f"/queue/{flat}").status == 404


def test_a_doubtful_ttl_of_a_key_is_refused(url, client, flat):
    assert http_request(url, "PUT", f"/cache/{flat}/k?ttl=3M", b"v").status == 400
    assert client.cache(flat).get("k") is None


@pytest.mark.parametrize("header", ["X-Idempotency-Key", "Idempotency_Key", "If-Match"])
def test_a_guard_that_would_be_ignored_is_refused(url, flat, header):
    assert http_request(url, "POST", f"/queue/{flat}", b"job", headers={header: "*"}).status == 400
    assert http_request(url, "GET", f"/queue/{flat}").status == 404


def test_a_body_that_would_be_ignored_is_refused(url, client, flat):
    client.queue(flat).put(b"job")
    assert http_request(url, "DELETE", f"/api/queue?name={flat}", {"id": "7"}).status == 400
    assert client.queue(flat).qsize() == 1
    session = open_session(url)
    assert http_request(url, "PUT", f"/session/{session}", {"ttl": 600}).status == 400
    assert http_request(url, "PUT", f"/session/{session}", {}).status == 200


def test_a_ttl_cannot_change_a_given_session(url, name):
    session = open_session(url)
    assert take(url, name, session=session, ttl=600).status == 400
    assert not get_lock(url, name)["holders"]


def test_ending_a_malformed_session_does_not_succeed(url):
    session = open_session(url)
    for path in (f"{session}/", f"{session}/close", "undefined", ""):
        assert http_request(url, "DELETE", f"/session/{path}").status == 404


def test_a_waiting_receive_gets_nothing_from_a_paused_queue(url, client, flat, threads):
    queue = client.queue(flat)
    queue.put(b"job", delay=1)
    waiting = threads.submit(http_request, url, "POST", f"/queue/{flat}/receive", {"timeout": 1.5})
    queue.pause()
    assert waiting.result().json == {"messages": []}
