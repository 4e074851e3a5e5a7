"""Runs the same calls on our transport and backend and on Redis's, and compares the outcomes."""

import contextlib
import gc
import inspect
import random
import re
import shutil
import uuid

import pytest
from celery import VERSION, Celery, _state, states
from celery.app import defaults
from celery.app.task import Context
from celery.backends import redis as redis_backend
from kombu import Connection, Exchange, Queue
from kombu.transport import redis as redis_transport
from kombu.utils.encoding import bytes_to_str
from redis.connection import URL_QUERY_ARGUMENT_PARSERS

from coterie.clients.contrib.celery import options as celery_options
from coterie.clients.contrib.celery.cluster import cluster_at

from support.clusters import new_cluster
from support.redis_server import redis_server

RUNS = [(1, 40), *(pytest.param(seed, 150, marks=pytest.mark.slow) for seed in range(8))]


@pytest.fixture(scope="module")
def server():
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    with redis_server() as server:
        yield server
        gc.collect()  # a result of the Redis backend unsubscribes when it is collected


@pytest.fixture
def url(cluster):
    return f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"


@pytest.fixture
def urls(server, url):
    server.flush()
    return server.url, url


@pytest.fixture(autouse=True)
def keep_the_current_app(monkeypatch):
    monkeypatch.setattr(_state._tls, "current_app", _state._tls.current_app)


def described(value):
    """Return a form that is equal for values of equal type and content."""
    if isinstance(value, BaseException):
        return type(value), str(value)
    if isinstance(value, dict):
        return {key: described(item) for key, item in value.items() if key != "date_done"}
    if isinstance(value, list | tuple):
        return type(value), [described(item) for item in value]
    return type(value), value


def outcome(function, *args):
    try:
        return "returned", described(function(*args))
    except Exception as error:
        return "raised", described(error)


def compare(sides, calls):
    for number, (name, *args) in enumerate(calls):
        theirs, ours = (outcome(getattr(side, name), *args) for side in sides)
        assert ours == theirs, (number, name, args)
        assert ours[0] == "returned" or name == "wait", ours  # else both sides failed alike


class Results:
    """The calls that an application or a worker makes on a result backend."""

    def __init__(self, url, **settings):
        self.url = url
        self.app = Celery(broker="memory://", backend=url, set_as_current=False)
        self.app.conf.update(settings)
        self.backend = self.app.backend
        self.sent = []
        self.app.send_task = lambda name, args, *_, **__: self.sent.append(args[0])

    def __getattr__(self, name):
        return getattr(self.backend, name)

    def read(self, task_id, attribute):
        return getattr(self.app.AsyncResult(task_id), attribute)

    def wait(self, task_id, propagate):
        if self.backend.get_state(task_id) in states.READY_STATES:
            return self.app.AsyncResult(task_id).get(30, propagate=propagate)
        return self.app.AsyncResult(task_id).get(0)

    def read_many(self, task_ids):
        values = self.backend.mget([self.backend.get_key_for_task(each) for each in task_ids])
        decoded = [value and (type(value), self.backend.decode_result(value)) for value in values]
        return type(values), decoded

    def is_compressed(self, task_id):
        return b"status" not in (self.backend.get(self.backend.get_key_for_task(task_id)) or b"")

    def hours_left(self, key):
        key = bytes_to_str(key)
        if self.url.startswith("redis"):
            seconds = self.backend.client.ttl(key)
            return {-2: "missing", -1: None}.get(seconds, round(seconds / 3600))
        cluster = cluster_at(self.url)
        for cache in (cluster.cache("results"), cluster.result_cache("results")):
            if key in cache:
                return (seconds := cache.ttl(key)) and round(seconds / 3600)
        return "missing"

    def result_hours_left(self, task_id):
        return self.hours_left(self.backend.get_key_for_task(task_id))

    def save(self, task_ids):
        self.group("g", task_ids).save()
        return self.hours_left(self.backend.get_key_for_group("g"))

    def restore(self):
        group = self.backend.restore_group("g", cache=False)
        return group and (group.as_tuple(), group.ready(), group.completed_count())

    def group(self, group_id, task_ids):
        return self.app.GroupResult(group_id, [self.app.AsyncResult(each) for each in task_ids])

    def chord(self, name, order, failing):
        """Run the parts in `order`. Return what the body got, and what its `get` gives."""
        self.app.set_current()  # Celery 5.4's Redis backend restores groups through it
        ids = [f"{name}.{index}" for index in range(len(order))]
        body = self.app.signature("body", task_id=name)
        self.backend.apply_chord((name, self.group(name, ids).results), body)
        self.backend.set_chord_size(name, len(ids))
        for index in order:
            request = Context(id=ids[index], group=name, group_index=index, chord=body)
            if index == failing:
                self.backend.mark_as_failure(ids[index], KeyError(index), request=request)
            else:
                self.backend.mark_as_done(ids[index], index, request)
        result = self.app.AsyncResult(name, parent=self.group(name, ids))
        return self.sent, result.result, outcome(result.get, 30 if result.ready() else 0)


def backend_calls(rng, steps):
    ids = ["a", "b", "é c"]
    for step in range(steps):
        task_id = rng.choice(ids)
        some = rng.choices(ids, k=rng.randint(1, 4))
        key = rng.choice(["k", b"k", "l"])
        order = rng.sample(range(3), 3)
        yield rng.choice(
            [
                ("mark_as_done", task_id, rng.choice([None, 0, "é", [1, (2,)], {"k": 1.5}])),
                ("mark_as_failure", task_id, KeyError("x", 1), "traceback"),
                ("mark_as_revoked", task_id, "expired"),
                ("mark_as_retry", task_id, ValueError("later")),
                ("store_result", task_id, {"done": step}, "PROGRESS"),
                ("forget", task_id),
                ("get_task_meta", task_id),
                ("read", task_id, rng.choice(["state", "result", "traceback", "children"])),
                ("wait", task_id, rng.random() < 0.5),
                ("read_many", some),
                ("is_compressed", task_id),
                ("result_hours_left", task_id),
                ("save", some),
                ("restore",),
                ("delete_group", "g"),
                ("chord", f"c{step}", order, rng.choice([None, *order])),
                ("set", key, rng.choice(["1", b"20"])),
                ("get", key),
                ("mget", [key, "missing", key]),
                ("incr", key),
                ("expire", key, rng.choice([0, 3600, 7200])),
                ("hours_left", key),
                ("delete", key),
            ]
        )


BACKEND_SETTINGS = [
    {},
    {
        "result_expires": 5 * 3600,
        "result_failure_expires": 9 * 3600 if VERSION >= (5, 7) else None,
        "result_compression": "zlib",
        "result_backend_transport_options": {"global_keyprefix": "a", "result_chord_ordered": 0},
    },
    {"result_expires": None, "result_serializer": "pickle", "accept_content": ["pickle"]},
    {"result_expires": 0, "result_extended": True, "result_cache_max": 10},
]


@pytest.mark.parametrize(("seed", "steps"), RUNS)
def test_the_backend_gives_the_results_of_redis(urls, seed, steps):
    settings = BACKEND_SETTINGS[seed % len(BACKEND_SETTINGS)]
    compare([Results(url, **settings) for url in urls], backend_calls(random.Random(seed), steps))


def test_a_chord_that_fails_between_two_polls_raises_its_parts_exception(url):
    site = Results(url)
    result = site.app.AsyncResult("body", parent=site.group("body", ["body.0"]))
    wait = site.backend.wait_for_pending

    def fail_and_wait(*args, **options):
        site.backend.wait_for_pending = wait
        site.chord("body", [0], failing=0)
        return wait(*args, **options)

    site.backend.wait_for_pending = fail_and_wait
    with pytest.raises(KeyError):
        result.get(30)


def test_on_message_gets_each_new_state_once(url):
    site = Results(url)
    steps = [(1, "PROGRESS"), (1, "PROGRESS"), (2, "PROGRESS"), (3, "SUCCESS")]
    seen = []
    site.backend.wait_for(
        "a",
        on_message=lambda meta: seen.append(meta["result"]),
        on_interval=lambda: site.store_result("a", *steps.pop(0)),
    )
    assert site.app.AsyncResult("a").get(30, on_message=lambda meta: seen.append("last")) == 3
    assert seen == [1, 2, 3, "last"]


class Broker:
    """The calls that a kombu program makes."""

    def __init__(self, connection):
        self.connection = connection
        self.channel = connection.default_channel

    def declare(self, queue, kind, key):
        return Queue(queue, Exchange(kind, kind), key)(self.channel).declare()

    def publish(self, body, kind, key, options):
        exchange = Exchange(kind, kind or "direct")
        self.connection.Producer(exchange=exchange).publish(body, key, **options)

    def size(self, queue):
        return tuple(self.channel.queue_declare(queue))

    def purge(self, queue):
        return self.channel.queue_purge(queue)

    def get(self, queue, reject):
        if (message := self.channel.basic_get(queue)) is None:
            return None
        message.reject() if reject else message.ack()
        route = [message.delivery_info[name] for name in ("exchange", "routing_key")]
        properties = [message.properties[name] for name in ("priority", "body_encoding")]
        return message.payload, message.headers, message.content_type, route, properties

    def consume(self, queues, count):
        bodies = []

        def on_message(message):
            bodies.append(message.payload)
            message.ack()

        queues = [Queue(name) for name in queues]
        with self.channel.Consumer(queues, on_message=on_message, prefetch_count=2):
            while len(bodies) < count:
                self.connection.drain_events(timeout=30)
        return bodies


def broker_calls(rng, steps, priorities, kinds):
    for step in range(steps):
        queue = rng.choice(["a", "b", "lost"])
        kind = rng.choice(kinds)
        options = {
            "priority": rng.choice(priorities),
            "headers": rng.choice([{}, {"h": [1, None]}]),
            "compression": rng.choice([None, "zlib"]),
        }
        body = rng.choice([step, f"é{step}", {"n": step}])
        yield rng.choice(
            [
                ("declare", queue, kind, rng.choice(["x.y", "x.*", "#", "z"])),
                ("publish", body, kind, rng.choice(["x.y", "x.z", "z"]), options),
                ("publish", body, "", queue, options),
                ("publish", body, "", queue, options),
                ("get", queue, rng.random() < 0.3),
                ("get", queue, False),
                (rng.choice(["size", "size", "purge"]), queue),
            ]
        )


@contextlib.contextmanager
def brokers(urls, options):
    with contextlib.ExitStack() as stack:
        connections = [Connection(url, transport_options=dict(options)) for url in urls]
        yield [Broker(stack.enter_context(connection)) for connection in connections]


TRANSPORT_OPTIONS = [
    {},
    {"global_keyprefix": "live:", "priority_steps": [0, 3, 6, 9], "sep": ":"},
    {"priority_steps": list(range(10)), "deadletter_queue": "lost", "visibility_timeout": 60},
]


@pytest.mark.filterwarnings("ignore::kombu.transport.virtual.base.UndeliverableWarning")
@pytest.mark.parametrize(("seed", "steps"), RUNS)
def test_the_transport_gives_the_results_of_redis(urls, seed, steps):
    options = TRANSPORT_OPTIONS[seed % len(TRANSPORT_OPTIONS)]
    priorities = range(12) if "priority_steps" in options else [0]
    # Redis drops all that a topic exchange routes to this queue. Our releases deliver it.
    kinds = ["direct"] if "deadletter_queue" in options else ["direct", "topic"]
    with brokers(urls, options) as sides:
        compare(sides, broker_calls(random.Random(seed), steps, priorities, kinds))


@pytest.mark.filterwarnings("ignore::kombu.transport.virtual.base.UndeliverableWarning")
def test_a_topic_exchange_uses_the_deadletter_queue(url):
    with brokers([url], {"deadletter_queue": "lost"}) as [broker]:
        broker.publish("body", "topic", "unbound", {})
        assert broker.purge("lost") == 1


@pytest.mark.parametrize(("strategy", "order"), [("priority", "bca"), ("sorted", "abc")])
def test_a_queue_is_consumed_only_when_those_before_it_are_empty(url, strategy, order):
    with brokers([url], {"queue_order_strategy": strategy}) as [broker]:
        for queue in "abc" * 8:
            broker.publish(queue, "", queue, {})
        assert broker.consume("bca", 24) == [queue for queue in order for _ in range(8)]


def redis_options():
    """Return the option names in the source of the installed libraries."""
    names = set(redis_transport.SentinelChannel.from_transport_options)
    names |= {f"redis_{name}" for name in defaults.NAMESPACES["redis"] if name[0] != "_"}
    read = r"""(?:transport_opt(?:ion)?s\.get\(|\b_get\()\s*['"](\w+)['"]"""
    for source in (redis_transport, redis_transport.virtual.base, redis_backend):
        names |= set(re.findall(read, inspect.getsource(source)))
    return names | set(re.findall(r"'(\w+)' in transport_opts", inspect.getsource(Connection)))


def test_the_guide_or_the_module_lists_every_option_of_redis(root):
    guide = (root / "docs/celery.md").read_text()
    section = guide.partition("\n## Redis options\n")[2].partition("\n## ")[0]
    names = redis_options()
    assert {"global_keyprefix", "polling_interval", "redis_db", "max_retries"} < names
    assert names - set(re.findall(r"`(\w+)`", section + celery_options.__doc__)) == set()


@pytest.mark.parametrize("name", [*URL_QUERY_ARGUMENT_PARSERS, "ssl_cert_reqs", "virtual_host"])
def test_a_redis_url_parameter_is_refused_by_name(url, name):
    with pytest.raises(ValueError, match=name):
        Connection(f"{url}?{name}=1").connect()
    with pytest.raises(ValueError, match=name):
        Results(f"{url}?{name}=1")


@pytest.mark.parametrize(
    "options",
    [
        {"global_keyprefix": 1},
        {"adopt_unprefixed": "no"},
        {"confirm_publish": "no"},
        {"queue_order_strategy": "my.module:cycle"},
        {"priority_steps": "0,3"},
    ],
    ids=min,
)
def test_a_bad_transport_option_is_refused_by_name(url, options):
    with pytest.raises(ValueError, match=min(options)):
        Connection(url, transport_options=options).connect()


def test_tls_settings_are_refused_unless_a_key_file_encrypts(url):
    tls = {"ssl_cert_reqs": "required"}
    with pytest.raises(ValueError, match="broker_use_ssl"):
        Connection(url, ssl=tls).connect()
    with pytest.raises(ValueError, match="redis_backend_use_ssl"):
        Results(url, redis_backend_use_ssl=tls)
    with new_cluster(1, keys=True) as nodes:
        url = f"{nodes.endpoints[0].replace('tcp', 'coterie')}?keys={nodes.keys}"
        with Connection(url, ssl=tls) as connection:
            assert Broker(connection).size("q") == ("q", 0, 0)
        assert Results(url, redis_backend_use_ssl=tls).read("a", "state") == "PENDING"
        cluster_at(url).client.close()
