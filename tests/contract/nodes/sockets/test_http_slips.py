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


@pytest.mark.parametrize("query", ["delay=3M", "ttl=3M", "delay=2&ttl=1", "dely=2", "delay=2e9"])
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


@pytest.mark.parametrize("key", ["", "$(uuidgen)", "${KEY}", "{{key}}", "undefined", "None"])
def test_a_placeholder_is_no_idempotency_key(url, client, flat, key):
    """All its callers would get the same session, and the same grant."""
    headers = {"Idempotency-Key": key}
    assert http_request(url, "POST", f"/lock/{flat}", {}, headers=headers).status == 400
    assert http_request(url, "PUT", f"/cache/{flat}/k", b"v", headers=headers).status == 400
    assert not client.lock(flat).locked() and client.cache(flat).get("k") is None


def test_a_second_idempotency_key_is_refused(url, flat):
    headers = {"Idempotency-Key": "a", "idempotency-key": "b"}
    assert http_request(url, "POST", f"/queue/{flat}", b"job", headers=headers).status == 400


def test_a_list_and_its_batch_are_different_requests(url, client, flat):
    for batch in ("true", "false", "true", "false"):
        path, headers = f"/queue/{flat}?batch={batch}", {"Idempotency-Key": flat}
        assert http_request(url, "POST", path, [1, 2], headers=headers).status == 200
    assert [message.body for message in client.queue(flat).peek(10)] == [b"1", b"2", b"[1, 2]"]


@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "/queue/{}&delay=5"), ("POST", "/lock/{};ttl=5"), ("PUT", "/cache/{}/k&ttl=5")],
)
def test_an_option_in_the_path_is_refused(url, flat, method, path):
    path = path.format(flat)
    refused = http_request(url, method, path, {})
    assert refused.status == 400 and "%3D" in refused.json["message"]
    assert http_request(url, method, path.replace("=", "%3D"), {}).status in (200, 201)


def test_a_key_may_contain_a_query_of_its_own(url, client, flat):
    assert http_request(url, "PUT", f"/cache/{flat}/list%3Fa=1&page=2", b"v").status == 201
    assert client.cache(flat).get("list?a=1&page=2") == b"v"


@pytest.mark.parametrize("kind", ["queue", "topic"])
def test_a_form_or_a_part_is_no_message(url, flat, kind):
    form = {"Content-Type": "multipart/form-data; boundary=b"}
    assert http_request(url, "POST", f"/{kind}/{flat}", b"--b--", headers=form).status == 415
    part = {"Content-Range": "bytes 0-2/9"}
    assert http_request(url, "POST", f"/{kind}/{flat}", b"job", headers=part).status == 400
    assert http_request(url, "GET", f"/queue/{flat}").status == 404


def test_messages_are_either_dead_or_retrying(url, client, flat):
    client.queue(flat).put(b"job")
    path = f"/api/queue/messages?name={flat}&dead=true"
    assert http_request(url, "GET", path).status == 200
    assert http_request(url, "GET", f"{path}&retrying=true").status == 400


def test_the_token_of_a_free_lock_does_not_release_its_next_holder(url, client, flat):
    token = get_lock(url, flat)["token"]
    with client.lock(flat):
        refused = http_request(url, "POST", f"/api/lock/release?name={flat}&token={token}")
        assert refused.error == "LockLost"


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
