"""Every route that changes something treats an Idempotency-Key and a bad body in the same way."""

import http.client
import json
import os
import subprocess
import sys
import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest

import coterie

pytestmark = pytest.mark.slow

PLUGIN = """
import msgspec
from coterie.protocols.plugin import Operation, Replicated, Result, StateMachine
from coterie.protocols.traits import declare, writes

class Total(Result, frozen=True, tag=0):
    total: int

@declare(key="name", permission=writes("name"))
class Add(Operation, frozen=True, tag=1):
    name: str
    amount: int

class Sum(StateMachine):
    total = 0
    def apply(self, moment, add):
        self.total += add.amount
        return Total(self.total)
    def snapshot(self):
        return [msgspec.msgpack.encode(self.total)]
    def restore(self, chunk):
        self.total = msgspec.msgpack.decode(chunk)
    def size(self):
        return 1

class Sums(Replicated):
    name, messages, placement = "sums", (Total, Add), "partitioned"
    def machine(self, group):
        return Sum()
"""
RULES = [f"{kind}:*:write" for kind in ("lock", "queue", "cache", "topic", "sums")]
VALUE = "v" * 2_000


class Site:
    """A cluster with small limits, and its users."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.tokens = cluster, client, {}

    def command(self, *arguments):
        options = ["--keys", self.cluster.keys, "--endpoints", self.cluster.endpoints[0]]
        command = [sys.executable, "-m", "coterie", "user", *arguments, *options]
        return subprocess.check_output(command, text=True).strip()

    def send(self, user, method, path, body=None, key=None, node=0):
        if user not in self.tokens:
            rights = ["--admin"] if "admin" in user else [f"--allow={rule}" for rule in RULES]
            self.tokens[user] = self.command("add", user, "--token", *rights)
        headers = {"Authorization": f"Bearer {self.tokens[user]}"}
        headers |= {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        address = urlsplit(self.cluster.http[node]).netloc
        with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
            connection.request(method, path, data, headers)
            response = connection.getresponse()
            return response.status, json.loads(response.read())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plugin")
    (info := folder / "sums-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: sums\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[coterie.protocols]\nsums = sums:Sums\n")
    (folder / "sums.py").write_text(PLUGIN)
    env = {
        "PYTHONPATH": os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")]),
        "COTERIE_QUEUE_MEMORY_BYTES": "4MiB",
        "COTERIE_CACHE_MEMORY_BYTES": "4MiB",
    }
    with coterie.LocalCluster(keys=True, partitions=1, env=env) as cluster, cluster.client() as c:
        yield Site(cluster, c)


class Case(NamedTuple):
    """A request and its variants. `prepare` makes it so that a new run would change `state`, or
    get another response. With `fill`, a new run gets 429."""

    path: str
    body: object = None
    other_paths: tuple[str, ...] = ()
    other_body: object = None
    prepare: Callable[[], object] = lambda: None
    state: Callable[[], object] = lambda: None
    fill: Callable[[], object] | None = None


def fill(write, amounts):
    for amount in amounts:
        with suppress(coterie.Full):
            while True:
                write(amount)


def queue_case(
    site, name, path, body=None, other_body=None, queries=(), *, prepare=None, full=False
):
    """A path with `?name=` has another queue as a variant."""
    queues = [site.client.queue(one) for one in (name, f"{name}2")]

    def use():
        for queue in queues:
            queue.resume()
            queue.configure(max_deliveries=9, visibility=600)
            queue.put_many([b"a", b"b", b"c"], priority=9)
            queue.get(timeout=5).reject()
            if prepare:
                prepare(queue)

    def state():
        fields = "ready", "delayed", "dead", "paused", "settings"
        return [[stats[field] for field in fields] for stats in (q.stats() for q in queues)]

    def fill_queue():
        fill(lambda n: queues[0].put_many([b""] * n, delay=999, block=False), (2_000, 40, 1))

    others = [path.format(name) + query for query in queries] + [path.format(f"{name}2")]
    return Case(path.format(name), body, tuple(others), other_body, use, state, full and fill_queue)


def cache_case(site, name, path, body=None, other_body=None, queries=(), *, full=False):
    caches = [site.client.cache(one) for one in (name, f"{name}2")]

    def use():
        for cache in caches:
            cache.delete_many(["new"])
            cache.set_many({"a": b"1", "b": b"1"})

    def state():
        return [cache.get_many(["a", "b", "new"]) for cache in caches]

    def fill_cache():
        fill(lambda size: caches[0].set(uuid.uuid4().hex, bytes(size)), (100_000, 2_000, 0))

    others = [path.format(name) + query for query in queries] + [path.format(f"{name}2")]
    return Case(path.format(name), body, tuple(others), other_body, use, state, full and fill_cache)


def leased(site, user, name):
    site.client.queue(name, visibility=600).put(b"job")
    _, found = site.send(user, "POST", f"/queue/{name}/receive", {"timeout": 5})
    return {field: found["messages"][0][field] for field in ("id", "token")}


def settle_case(verb, **fields):
    def case(site, user, name):
        message = leased(site, user, name)
        path, body = f"/queue/{name}/{message['id']}/{verb}", {"token": message["token"], **fields}
        ack = f"/queue/{name}/{message['id']}/ack", {"token": message["token"]}
        runs = iter([lambda: None, lambda: site.send(user, "POST", *ack)])
        other = body | {"token": message["token"] + 1}
        return Case(path, body, (), other, lambda: next(runs, int)())

    return case


def settle_many(site, user, name):
    one = leased(site, user, name)
    path = "/api/queue/settle?name="
    return Case(path + name, {"ack": [one]}, (f"{path}{name}2",), {"nack": [one]})


def retry(site, user, name):
    one, path = leased(site, user, name), "/api/queue/retry?name="
    return Case(path + name, one | {"body": "job"}, (f"{path}{name}2",), one | {"body": "new"})


def discard(site, user, name):
    queue = site.client.queue(name)
    queue.put(b"job")
    (message := queue.get(timeout=5)).reject()
    path = f"/api/queue/discard?name={name}&id="
    return Case(path + message.id, None, (f"{path}1",))


def add_reminders(queue):
    for key in ("k", "k2"):
        queue.put(b"", key=key, delay=999, if_exists="replace")


def schedule_case(verb, body=None, other_body=None):
    def case(site, user, name):
        queue, path = site.client.queue(name), f"/api/queue/{verb}?name={name}&schedule=s"

        def prepare():
            for schedule in ("s", "s2"):
                queue.schedule(schedule, b"old", every=999)

        return Case(path, body, (f"{path}2",), other_body, prepare, queue.schedules)

    return case


def publish(site, user, name):
    subscription, seen = site.client.topic(name).subscribe(), []

    def state():
        site.client.topic(name).publish(b"mark")
        seen.extend(iter(lambda: subscription.get(timeout=5).body, b"mark"))
        return len(seen)

    return Case(f"/topic/{name}", b"a", (), b"b", state=state)


def release(site, user, name):
    _, held = site.send(user, "POST", f"/lock/{name}", {"ttl": 600})
    path = f"/lock/{name}?session={held['session']}&token="
    return Case(f"{path}{held['token']}", None, (f"{path}1",))


def force_release(site, user, name):
    def take():
        site.send(user, "POST", f"/lock/{name}", {"timeout": 0, "ttl": 600})

    def state():
        return site.send(user, "GET", f"/lock/{name}")[1]["token"]

    path = f"/api/lock/release?name={name}"
    return Case(path, None, (f"{path}2",), None, take, state)


def end_transaction(site, user, name):
    _, begun = site.send(user, "POST", "/transaction", {"ttl": 600})
    path = "/transaction/{transaction}?session={session}".format(**begun)
    return Case(path, None, (f"{path}&abort=false",))


def on_session(site, user, name):
    return Case("/session/" + site.send(user, "POST", "/session", {"ttl": 600})[1]["session"])


def of(build, *arguments, **options):
    return lambda site, user, name: build(site, name, *arguments, **options)


PUT_OPTIONS = ".5", "&ttl=6000", "&priority=1", "&group=g", "&headers=%7B%22a%22:%22b%22%7D"
BIG = {"body": "", "delay": 999, "headers": {"h": VALUE}}
CASES = {
    "POST /queue/{name}": of(
        queue_case, "/queue/{}?batch=true&delay=999", [""] * 500, b"y", PUT_OPTIONS, full=True
    ),
    "POST /api/queue/put": of(
        queue_case,
        "/api/queue/put?name={}",
        {"messages": [BIG]},
        {"messages": [BIG] * 2},
        full=True,
    ),
    "POST /queue/{name}/receive": of(
        queue_case, "/queue/{}/receive", {"timeout": 5}, {"timeout": 6}
    ),
    "POST /queue/{name}/{message}/ack": settle_case("ack"),
    "POST /queue/{name}/{message}/nack": settle_case("nack"),
    "POST /queue/{name}/{message}/reject": settle_case("reject"),
    "POST /queue/{name}/{message}/extend": settle_case("extend", seconds=60),
    "POST /api/queue/settle": settle_many,
    "POST /api/queue/retry": retry,
    "POST /api/queue/configure": of(
        queue_case, "/api/queue/configure?name={}", {"max_deliveries": 3}, {"max_deliveries": 4}
    ),
    "POST /api/queue/pause": of(queue_case, "/api/queue/pause?name={}"),
    "POST /api/queue/resume": of(
        queue_case, "/api/queue/resume?name={}", prepare=lambda q: q.pause()
    ),
    "POST /api/queue/purge": of(queue_case, "/api/queue/purge?name={}", queries=["&dead=true"]),
    "POST /api/queue/redrive": of(queue_case, "/api/queue/redrive?name={}"),
    "POST /api/queue/discard": discard,
    "POST /api/queue/cancel": of(
        queue_case, "/api/queue/cancel?name={}&key=k", queries=["2"], prepare=add_reminders
    ),
    "POST /api/queue/reschedule": of(
        queue_case,
        "/api/queue/reschedule?name={}&delay=0&key=k",
        queries=["2"],
        prepare=add_reminders,
    ),
    "POST /api/queue/schedule": schedule_case(
        "schedule", {"body": "new", "every": 888}, {"body": "newer", "every": 888}
    ),
    "POST /api/queue/schedule/run": schedule_case("schedule/run"),
    "POST /api/queue/unschedule": schedule_case("unschedule"),
    "DELETE /api/queue": of(queue_case, "/api/queue?name={}"),
    "PUT /cache/{name}/{key}": of(
        cache_case, "/cache/{}/new", VALUE.encode(), b"y", ["?ttl=60"], full=True
    ),
    "DELETE /cache/{name}/{key}": of(cache_case, "/cache/{}/a"),
    "POST /api/cache/set": of(
        cache_case,
        "/api/cache/set?name={}",
        {"entries": [{"key": "new", "value": VALUE}, {"key": "b", "value": VALUE}]},
        {"entries": [{"key": "new", "value": ""}]},
        full=True,
    ),
    "POST /api/cache/delete": of(
        cache_case, "/api/cache/delete?name={}", {"keys": ["a"]}, {"keys": ["b"]}
    ),
    "POST /api/cache/incr": of(cache_case, "/api/cache/incr?name={}", {"key": "new"}, {"key": "a"}),
    "POST /topic/{name}": publish,
    "POST /plugin/{name}/{message}": lambda site, user, name: Case(
        "/plugin/sums/Add",
        {"name": name, "amount": 1},
        ("/plugin/sums/Add?all=false",),
        {"name": name, "amount": 2},
    ),
    "POST /lock/{name}": lambda site, user, name: Case(
        f"/lock/{name}", {"timeout": 0}, (f"/lock/{name}2",)
    ),
    "DELETE /lock/{name}": release,
    "POST /api/lock/release": force_release,
    "POST /transaction": lambda *_: Case("/transaction", {}, (), {"ttl": 31}),
    "DELETE /transaction/{id}": end_transaction,
    "POST /session": lambda *_: Case("/session", {}),
    "PUT /session/{id}": on_session,
    "DELETE /session/{id}": on_session,
}
ONLY_READS = {"POST /api/cache/get"}


class Sent:
    """A request that has succeeded once."""

    def __init__(self, site, route, user="ann"):
        self.site, self.method, self.name = site, route.split()[0], uuid.uuid4().hex
        self.role = "admin-" if route == "POST /api/lock/release" else ""
        self.user, self.key = user, f'"order {self.name}"'
        self.case = CASES[route](site, self.role + user, self.name)
        self.case.prepare()
        status, self.response = self.send()
        assert status in (200, 201), self.response

    def send(self, user=None, **changes):
        request = {"path": self.case.path, "body": self.case.body, "key": self.key} | changes
        return self.site.send(self.role + (user or self.user), self.method, **request)

    def is_replayed(self, *, prepare=True, **changes):
        """Whether a copy gets the first response, and changes nothing."""
        if prepare:
            self.case.prepare()
        before = self.case.state()
        status, response = self.send(**changes)
        # The routes that return a queue's statistics return the current ones.
        is_same = response == self.response or "settings" in response
        return status in (200, 201) and is_same and self.case.state() == before


each_route = pytest.mark.parametrize("route", CASES)


def test_the_cases_cover_every_route(site):
    paths = site.send("ann", "GET", "/openapi.json")[1]["paths"]
    routes = {f"{method.upper()} {path}" for path in paths for method in paths[path]}
    assert {one for one in routes if not one.startswith("GET")} == {*CASES, *ONLY_READS}


@each_route
def test_a_repeat_is_replayed_at_every_node(site, route):
    sent = Sent(site, route)
    assert [sent.is_replayed(node=node) for node in range(3)] == [True] * 3


@each_route
def test_another_query_body_or_user_is_another_request(site, route):
    sent = Sent(site, route)
    variants = [{"path": path} for path in sent.case.other_paths]
    variants += [{"body": sent.case.other_body}] if sent.case.other_body else []
    assert [one for one in variants if sent.is_replayed(**one)] == []
    # An unknown session counts as ended.
    assert sent.is_replayed(user="bob") == (route == "DELETE /session/{id}")


@pytest.mark.parametrize("path", ["/session", "/lock/retried"])
def test_a_retry_with_another_body_keeps_its_session(site, path):
    """A caller that shortens its timeout must not wait for its own lock."""
    first, again = (site.send("ann", "POST", path, {"ttl": ttl}, "key") for ttl in (30, 31))
    assert again == first and first[0] == 200


@each_route
def test_a_repeat_needs_no_room(site, route, until):
    sent = Sent(site, route)
    sent.case.prepare()
    if fill := sent.case.fill:
        until(
            lambda: fill() or sent.send(key=uuid.uuid4().hex)[0] == 429, "a new request's refusal"
        )
    assert [sent.is_replayed(node=node, prepare=False) for node in range(3)] == [True] * 3
    site.client.queue(sent.name).delete()
    site.client.cache(sent.name).clear()


@pytest.mark.parametrize("route", [one for one in CASES if one.startswith("POST")])
def test_an_invalid_body_gets_a_short_error_and_keeps_the_record(site, route):
    sent = Sent(site, route)
    body = (
        b'["%b' % (b"x" * 60_000) if isinstance(sent.case.body, bytes | list) else {"x" * 60_000: 1}
    )
    status, response = sent.send(body=body)
    assert status == (200 if route == "POST /topic/{name}" else 400)
    assert len(json.dumps(response)) < 1_100
    assert sent.is_replayed()


def test_a_revoked_user_gets_no_repeat(site, until):
    sent = {route: Sent(site, route, "carl") for route in CASES}
    site.command("revoke", "carl", *RULES)
    site.command("remove", "admin-carl")

    def statuses(user):
        return [site.send(user, "GET", "/lock/x", node=node)[0] for node in range(3)]

    until(lambda: statuses("carl") + statuses("admin-carl") == [403] * 3 + [401] * 3, "the rules")
    for route, one in sent.items():
        if route.split()[1].startswith(("/session", "/transaction")):  # These need no rule.
            continue
        assert {one.send(node=node)[0] for node in range(3)} == {401 if one.role else 403}, route


def test_the_loss_of_another_rule_repeats_no_effect(site, until):
    sent = Sent(site, "POST /api/cache/incr", "dora")
    site.command("revoke", "dora", RULES[0])
    until(lambda: site.send("dora", "GET", "/lock/x")[0] == 403, "the revocation")
    assert sent.is_replayed()
