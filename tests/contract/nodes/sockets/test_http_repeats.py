"""A request with an Idempotency-Key takes effect once, whichever nodes get its copies."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.clusters import new_cluster
from support.fixtures import module_client  # noqa: F401
from support.http_client import http_request, open_session, take
from support.processes import until
from support.redis_server import NEEDED, redis_server


@pytest.fixture
def name():
    return uuid.uuid4().hex


def request(method, path, body=None, **headers):
    """Return a function that sends a copy to a node."""
    headers = {"Idempotency-Key": uuid.uuid4().hex, **headers}

    def send(url):
        reply = http_request(url, method, path, body, headers=headers)
        assert reply.status in (200, 201), reply
        return reply.json

    return send


def everywhere(nodes, send):
    """Send copies at once, and then a late one. Return their common response."""
    with ThreadPoolExecutor(4) as pool:
        first, *others = pool.map(send, nodes[:2] * 2)
    assert [*others, send(nodes[2])] == [first] * 4
    return first


@pytest.mark.parametrize("durable", [True, False])
def test_an_increment_counts_once(nodes, client, name, durable):
    cache = client.cache(name, durable=durable)
    cache["n"] = b"0"
    for total in (1, 2):
        send = request("POST", f"/api/cache/incr?name={name}", {"key": "n"})
        assert everywhere(nodes, send) == {"value": total}
    assert cache["n"] == b"2"


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("PUT", "/cache/{}/a", b"mine", {}),
        ("PUT", "/cache/{}/z", b"mine", {}),
        ("PUT", "/cache/{}/z", b"mine", {"If-None-Match": "*"}),
        ("DELETE", "/cache/{}/z", None, {}),
        ("DELETE", "/cache/{}/a", None, {"If-Match": "*"}),
        (
            "POST",
            "/api/cache/set?name={}",
            {"entries": [{"key": k, "value": ""} for k in "az"]},
            {},
        ),
        ("POST", "/api/cache/delete?name={}", {"keys": list("abcdefghijklmnopqz")}, {}),
    ],
)
def test_a_repeat_spares_later_writes(nodes, client, name, durable, method, path, body, headers):
    cache = client.cache(name, durable=durable)
    cache["a"] = b"earlier"
    send = request(method, path.format(name), body, **headers)
    first = send(nodes[0])
    assert send(nodes[1]) == first
    cache.update(a=b"later", z=b"later")
    assert send(nodes[2]) == first
    assert dict(cache) == {"a": b"later", "z": b"later"}


def test_each_row_of_a_batch_is_written(nodes, client, name):
    entries = [{"key": str(n), "value": ""} for n in range(1_000)]
    everywhere(nodes, request("POST", f"/api/cache/set?name={name}", {"entries": entries}))
    assert len(client.cache(name)) == 1_000


def check_failed_conditions(nodes, cache):
    def send(node, method, condition):
        headers = {"Idempotency-Key": cache.name, condition: "*"}
        body = condition.encode() if method == "PUT" else None
        reply = http_request(nodes[node], method, f"/cache/{cache.name}/a", body, headers=headers)
        return reply.status, cache.get("a")

    assert send(0, "PUT", "If-Match") == send(0, "DELETE", "If-Match") == (412, None)
    cache["a"] = b"other"
    assert send(0, "PUT", "If-None-Match") == (412, b"other")
    assert send(1, "PUT", "If-Match") == (200, b"If-Match")
    assert send(1, "DELETE", "If-Match") == (200, None)
    assert send(1, "PUT", "If-None-Match") == (201, b"If-None-Match")
    assert send(2, "PUT", "If-Match") == send(2, "DELETE", "If-Match") == (200, b"If-None-Match")


@pytest.mark.parametrize("durable", [True, False])
def test_a_failed_condition_writes_nothing_and_is_tried_again(nodes, client, name, durable):
    check_failed_conditions(nodes, client.cache(name, durable=durable))


@pytest.mark.parametrize("verb", ["ack", "nack", "reject", "settle"])
def test_messages_are_put_received_and_settled_once(nodes, client, name, verb):
    rows = [{"body": str(n), "headers": {"n": str(n)}} for n in range(12)]
    everywhere(nodes, request("POST", f"/api/queue/put?name={name}", {"messages": rows}))
    receive = request("POST", f"/queue/{name}/receive", {"max": 2, "timeout": 5})
    one, _ = everywhere(nodes, receive)["messages"]
    until(lambda: client.queue(name).qsize() == 10, "the other copies' messages return")
    path, body = f"/queue/{name}/{one['id']}/{verb}", {"token": one["token"]}
    if verb == "settle":
        path, body = f"/api/queue/settle?name={name}", {"ack": [{"id": one["id"], **body}]}
    assert everywhere(nodes, request("POST", path, body))["settled"]


def test_a_key_is_scoped_to_its_queue_and_outlives_no_refusal(nodes, client, name):
    def put(queue):
        path, body = f"/api/queue/put?name={queue.name}", {"messages": [{"body": "x"}]}
        return http_request(nodes[0], "POST", path, body, headers={"Idempotency-Key": name}).status

    for queue in [client.queue(f"{name}{n}", max_length=1) for n in range(13)]:
        queue.put(b"in the way")
        assert (put(queue), queue.purge(), put(queue), put(queue)) == (429, 1, 200, 200)
        assert queue.qsize() == 1


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/purge", None),
        ("POST", "/redrive", None),
        ("POST", "/pause", None),
        ("POST", "/configure", {"max_deliveries": 3}),
        ("DELETE", "", None),
    ],
)
def test_a_repeat_spares_later_changes_of_a_queue(nodes, client, name, method, path, body):
    queue = client.queue(name)

    def use():
        queue.resume()
        queue.configure(max_deliveries=9)
        queue.put_many([b"a", b"b"])
        queue.get(timeout=5).reject()

    def state():
        return [queue.stats()[field] for field in ("ready", "dead", "paused", "settings")]

    send = request(method, f"/api/queue{path}?name={name}", body)
    use()
    first = send(nodes[0])
    use()
    before = state()
    assert send(nodes[1]).get("count") == first.get("count")
    assert state() == before


def test_a_transaction_begins_and_ends_once(nodes):
    begun = everywhere(nodes, request("POST", "/transaction", {}))
    end = request("DELETE", "/transaction/{transaction}?session={session}".format(**begun))
    assert everywhere(nodes, end) == {"ended": True}


def test_a_lock_is_released_once(nodes, name):
    session = open_session(nodes[0])
    take(nodes[0], name, session=session)
    force = request("POST", f"/api/lock/release?name={name}")
    assert force(nodes[0]) == {"count": 1}
    token = take(nodes[0], name, session=session).json["token"]
    assert force(nodes[1]) == {"count": 1}
    release = request("DELETE", f"/lock/{name}?session={session}&token={token}")
    assert everywhere(nodes, release) == {"released": True}


def test_a_subscriber_gets_a_message_once(nodes, client, name):
    topic = client.topic(name)
    with topic.subscribe() as subscription:
        for body in (b"a", b"a", b"b"):
            everywhere(nodes, request("POST", f"/topic/{name}", body))
        assert [subscription.get(timeout=5).body for _ in range(3)] == [b"a", b"a", b"b"]


@pytest.mark.slow
def test_increments_count_once_through_a_kill():
    with new_cluster(3, partitions=1) as cluster, cluster.client() as client:
        cache = client.cache("c")
        sends = [request("POST", "/api/cache/incr?name=c", {"key": "n"}) for _ in range(400)]
        urls = list(cluster.http)
        leader = cluster.leader(1)
        doomed = urls.pop(leader)
        with ThreadPoolExecutor(16) as pool:
            pool.map(lambda send: send(doomed), sends)
            until(lambda: cache.get("n"), "the first increments")
            cluster.kill(leader)
            values = pool.map(lambda send: send(urls[0])["value"], sends)
            assert sorted(values) == list(range(1, 401))
        assert cache["n"] == b"400"


@NEEDED
@pytest.mark.slow
def test_a_write_to_redis_takes_effect_once():
    with redis_server() as redis, new_cluster(3, partitions=1, store=redis.url) as cluster:
        for total in (1, 2):
            send = request("POST", "/api/cache/incr?name=c", {"key": "n"})
            assert everywhere(cluster.http, send) == {"value": total}
        with cluster.client() as client:
            check_failed_conditions(cluster.http, client.cache("c"))


def test_a_repeated_receive_gets_large_bodies_but_no_newer_lease(nodes, client, name):
    queue = client.queue(name)
    queue.put_many([b"%d" % n * 600_000 for n in range(3)])
    receive = request("POST", f"/queue/{name}/receive", {"max": 3, "timeout": 5})
    one, *others = receive(nodes[0])["messages"]
    request("POST", f"/queue/{name}/{one['id']}/nack", {"token": one["token"]})(nodes[0])
    assert queue.get(timeout=5).id == one["id"]
    assert receive(nodes[1])["messages"] == others
