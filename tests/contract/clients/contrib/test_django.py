"""The Django cache backend. tests/examples/test_shop.py runs it under gunicorn."""

import asyncio
import json
import re
import time
import urllib.parse
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from click.testing import CliRunner
from django.core.exceptions import ImproperlyConfigured
from redis.exceptions import LockError, LockNotOwnedError

import coterie
from coterie.__main__ import cli
from coterie.clients.contrib.django import CoterieCache

from support.clusters import new_cluster
from support.processes import ended, until, user_program


@pytest.fixture(scope="module")
def secure():
    with new_cluster(1, keys=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def backend(secure):
    def make(params=(), **options):
        options = {"NAME": uuid.uuid4().hex, "KEYS": secure.keys, "TIMEOUT": 30, **options}
        return CoterieCache(secure.endpoints, {"OPTIONS": options, **dict(params)})

    with make().client:
        yield make


@pytest.fixture(params=[{}, {"DURABLE": False}, {"DURABLE": True}], ids=str)
def cache(backend, request):
    return backend(**request.param)


def test_values_keep_their_types(cache):
    values = dict(enumerate([None, True, -1, 2**70, 1.5, "7", b"7", {"a": (1,)}]))
    assert cache.set_many(values, 10**12) == []
    assert repr(cache.get_many([*values, "absent"])) == repr(values)


@pytest.mark.filterwarnings("ignore:Cache key")
def test_any_key_works(cache):
    keys = ["x" * 999 + "a", "x" * 999 + "b", "é" * 200, "a\nb", "\ud800", ""]
    cache.set_many({key: key for key in keys})
    assert [cache.get(key) for key in keys] == keys


def test_a_zero_timeout_expires_at_once(cache):
    cache.set_many(dict.fromkeys("abcd", 1))
    cache.set("a", 2, 0)
    cache.set_many({"b": 2}, -1)
    assert cache.touch("c", 0) and not cache.add("d", 2, 0) and cache.add("e", 2, 0)
    assert cache.get_many(list("abcde")) == {"d": 1}


@pytest.mark.parametrize(
    ("size", "limit"), [(65 << 20, None), (2 << 20, 2_000_000), (500_000, 400_000)]
)
def test_an_oversized_value_leaves_a_miss(backend, size, limit, caplog):
    cache, large = backend(MAX_BYTES=limit), bytes(size)
    cache.set_many(dict.fromkeys("abc", "old"))
    cache.set("a", large)
    assert asyncio.run(cache.aset_many({"b": large, "c": "new"})) == ["b"]
    assert cache.get_or_set("d", large) == large
    assert cache.get_many(list("abcd")) == {"c": "new"}
    assert "not stored" in caplog.text


def test_a_batch_reports_only_the_values_without_room(backend):
    cache, values = backend(MAX_BYTES=400_000), dict.fromkeys(map(str, range(50)), "new")
    cache.set("7", "old")
    assert cache.set_many(values | {"7": bytes(500_000)}) == ["7"]
    assert cache.get_many(values).keys() == values.keys() - {"7"}


@pytest.mark.slow
@pytest.mark.parametrize("near", [0, 1_000])
def test_a_full_cache_keeps_the_key_that_every_request_reads(backend, near):
    cache = backend(MAX_BYTES=2_000_000, NEAR=near)
    cache.set_many({"menu": 1, "unread": 2}, None)
    for number in range(600):
        assert cache.get("menu") == 1
        cache.get_or_set(f"page{number}", bytes(10_000), None)
    assert cache.get("unread") is None


def test_incr_is_atomic_and_creates_nothing(cache):
    async def count():
        return await asyncio.gather(*(cache.aincr("n") for _ in range(20)))

    with pytest.raises(ValueError, match="not found"):
        cache.incr("n")
    assert cache.add("n", 0)
    assert sorted(asyncio.run(count())) == list(range(1, 21))
    assert (cache.incr("n", 0.5), cache.decr("n")) == (20.5, 19.5)


LONG_KEY = "page:как-выбрать-ноутбук-для-работы-и-дома:price"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "start", "delta"),
    [("n", 0, 0.5), ("n", 0, Decimal("0.1")), ("n", 2**63 - 9, 1), (LONG_KEY, 0, 1)],
    ids=["float", "decimal", "overflow", "long key"],
)
def test_incr_loses_no_addition(cache, key, start, delta):
    if start:
        cache.set(key, start)
    with ThreadPoolExecutor(4) as pool:
        sums = pool.map(lambda _: cache.incr(key, delta, ignore_key_check=True), range(40))
        assert sorted(sums) == [start + n * delta for n in range(1, 41)]
    assert cache.get(key) == start + 40 * delta and cache.keys("*") == [key]


def test_incr_adds_to_a_large_value_or_raises(backend):
    cache, large = backend(MAX_BYTES=20_000_000), 1 << 9_000_000
    cache.set("n", large, 10_000)
    is_right = cache.incr("n") == cache.get("n") == large + 1
    assert is_right and cache.ttl("n") > 9_000
    cache.set("n", 1)
    with pytest.raises(coterie.TooLarge):
        cache.incr("n", 1 << 200_000_000)
    assert cache.get("n") == 1


def test_threads_share_a_client_and_exclude_each_other(backend):
    def work(_):
        with lock:
            cache.set("n", cache.get("n", 0) + 1)
        return backend().client

    cache = backend()
    lock = cache.lock("n", timeout=60)
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(work, range(20))) == {cache.client}
    assert cache.get("n") == 20


def test_an_expired_lock_does_not_release_its_successor(backend):
    cache = backend()
    first = cache.lock("l", timeout=60)
    assert first.acquire() and not cache.lock("l").acquire(blocking=False)
    with pytest.raises(coterie.Timeout), cache.lock("l", blocking_timeout=0.01):
        pass
    first.extend(0.01, replace_ttl=True)
    until(lambda: not first.owned(), "expiry")
    with cache.lock("l") as second:
        assert second.token > first.token
        with pytest.raises(coterie.LockLost, match="expired"):
            first.release()
        assert second.owned() and first.locked()


def test_a_lock_takes_redis_py_arguments_and_raises_its_errors(backend):
    cache = backend()
    lock, other = cache.lock("l", timeout=60), cache.lock("l", blocking=False)
    assert lock.acquire(False)
    waiting = cache.lock("l")
    assert not (
        waiting.acquire(False) or waiting.acquire(True, 0.01) or waiting.acquire(0.1, False)
    )
    with pytest.raises(LockError, match="not acquired"), other:
        pass
    with pytest.raises(LockError, match="not held"):
        other.release()
    lock.extend(0, replace_ttl=True)
    until(lambda: not lock.owned(), "expiry")
    with pytest.raises(LockNotOwnedError, match="expired"):
        lock.release()


def test_set_can_require_an_absent_or_an_existing_key(cache):
    assert [cache.set("k", 1, xx=True), cache.set("k", 2, nx=True)] == [False, True]
    assert cache.set("k", 3, nx=True) is False and cache.get("k") == 2
    assert cache.set("k", 4, 1_000, xx=True) and cache.get("k") == 4 and cache.ttl("k") > 900
    assert cache.set("k", bytes(65 << 20), xx=True) is False and "k" not in cache
    assert cache.set("k", 5) is True and cache.set("k", 6, 0, xx=True) and "k" not in cache
    with pytest.raises(ValueError, match="exclude"):
        cache.set("k", 7, nx=True, xx=True)


def test_an_expiry_can_be_read_changed_and_removed(cache):
    cache.set("k", 1, None)
    assert (cache.ttl("k"), cache.pttl("k"), cache.persist("k")) == (None, None, False)
    assert (cache.ttl("no"), cache.pttl("no"), cache.persist("no")) == (0, 0, False)
    hour = timedelta(hours=1)
    for change, value in [
        *((cache.expire, one) for one in (3_600, hour)),
        *((cache.pexpire, one) for one in (3_600_000, hour)),
        *((cache.expire_at, one) for one in (datetime.now() + hour, time.time() + 3_600)),
        (cache.pexpire_at, datetime.now(UTC) + hour),
        (cache.pexpire_at, 1_000 * (time.time() + 3_600)),
    ]:
        assert change("k", value) and not change("no", value)
        assert 3_500 < cache.ttl("k") <= 3_600 and 3_500_000 < cache.pttl("k") <= 3_600_000
        assert cache.persist("k") and cache.ttl("k") is None
    assert cache.expire_at("k", datetime.now() - hour) and "k" not in cache


def test_incr_creates_a_key_on_request_and_keeps_the_expiry(cache):
    assert [cache.incr("n", 2, ignore_key_check=True) for _ in range(2)] == [2, 4]
    assert cache.incr("big", 2**70, ignore_key_check=True) == 2**70
    assert cache.ttl("n") is cache.ttl("big") is None
    cache.expire("n", 10_000)
    assert cache.incr("n", 0.5) == 4.5 and cache.ttl("n") > 9_000


def test_patterns_see_one_prefix_and_version(backend):
    name = uuid.uuid4().hex
    cache, other = (backend({"KEY_PREFIX": prefix}, NAME=name) for prefix in ("s*", "site"))
    cache.set_many(dict.fromkeys(["a:1", "a:2", "ab", "b"], 1))
    cache.set("a:3", 1, version=2)
    other.set("a:4", 1)
    assert sorted(cache.keys("a:*")) == sorted(cache.iter_keys("?:[0-9]", 1)) == ["a:1", "a:2"]
    assert cache.keys("*", version=2) == ["a:3"]
    assert [cache.delete_pattern("*:*"), cache.delete_pattern("a*", prefix="site")] == [2, 1]
    assert (sorted(cache.keys("*")), other.keys("*")) == (["ab", "b"], [])


def test_patterns_go_through_every_page(cache):
    cache.set_many({f"k{n}": n for n in range(2_500)})
    assert cache.delete_pattern("k*[^7]") == 2_250 and len(cache.keys("k*")) == 250


@pytest.mark.filterwarnings("ignore:Cache key")
def test_patterns_find_hashed_keys(cache):
    keys = ["é'\\a", "a\nb", "é" * 200 + "a", "x" * 999 + "a", "x" * 999 + "b"]
    cache.set_many({key: key for key in keys})
    counters = ["x" * 999 + "counter", LONG_KEY]
    cache.set_many(dict.fromkeys(counters, 1))
    assert sorted(cache.keys("*")) == sorted(keys + counters) and cache.keys("é'*") == keys[:1]
    assert cache.delete_pattern("*a") == 3 and cache.delete_pattern("xx*") == 2
    assert cache.delete_pattern("page:*:price") == 1 and LONG_KEY not in cache


def test_patterns_pass_through_the_key_function(backend):
    cache = backend({"KEY_FUNCTION": lambda key, prefix, version: f"{version}/{key}".upper()})
    cache.set("User:1", 1)
    assert cache.keys("user:*") == ["USER:1"] and cache.delete_pattern("User:*") == 1


def test_keys_pass_through_the_reverse_key_function(backend):
    cache = backend({"REVERSE_KEY_FUNCTION": lambda key: key.split(":", 1)[1]})
    cache.set("a", 1)
    assert cache.keys("*") == ["1:a"]


SENTRY = """
import sentry_sdk
from django.conf import settings
from sentry_sdk.integrations.django import DjangoIntegration

class Recorder(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        print(envelope.serialize())

settings.configure(CACHES=CACHES)
sentry_sdk.init(
    dsn="http://key@127.0.0.1:1/1",
    transport=Recorder,
    traces_sample_rate=1,
    default_integrations=False,
    integrations=[DjangoIntegration(cache_spans=True)],
)
from django.core.cache import cache

with getattr(sentry_sdk, "start_transaction", sentry_sdk.start_span)(name="request"):
    cache.set("k", 1)
    assert cache.get("k") == 1
sentry_sdk.flush()
"""


def test_sentry_traces_a_cache_with_the_settings_of_the_guide(cluster, root):
    source, *_ = re.findall(r"```python\n(.*?)```", (root / "docs/django.md").read_text(), re.S)
    for port, endpoint in enumerate(cluster.endpoints, 7001):
        source = source.replace(f"127.0.0.1:{port}", endpoint.removeprefix("tcp://"))
    code, output, errors = ended(user_program(cluster.endpoints, source + SENTRY))
    assert code == 0, errors
    assert "cache.put" in output and "cache.get" in output


RATE_LIMITED = """
import django
from django.conf import settings
from django.core.management import call_command
from django.test import RequestFactory
from django_ratelimit.core import is_ratelimited

INSTALLED_APPS = ["django_ratelimit"]
settings.configure(**{name: value for name, value in globals().items() if name.isupper()})
django.setup()
call_command("check", fail_level="WARNING")
limit = {"group": "login", "key": "ip", "rate": "3/365d", "increment": True}
print([is_ratelimited(RequestFactory().get("/"), **limit) for _ in range(2)])
"""


@pytest.mark.slow
def test_the_guides_rate_limit_counts_across_processes(cluster, root):
    blocks = re.findall(r"```python\n(.*?)```", (root / "docs/django.md").read_text(), re.S)
    source, namespace = "".join(blocks[:3]), uuid.uuid4().hex
    for port, endpoint in enumerate(cluster.endpoints, 7001):
        address = f"{endpoint.removeprefix('tcp://')}/{namespace}"
        source = source.replace(f"127.0.0.1:{port}", address)
    for expected in ("[False, False]", "[False, True]"):
        code, output, errors = ended(user_program(cluster.endpoints, source + RATE_LIMITED))
        assert code == 0 and expected in output, errors


@pytest.mark.slow
def test_only_a_lock_with_a_timeout_outlasts_its_process(cluster, name):
    source = f"""
from coterie.clients.contrib.django import CoterieCache
cache = CoterieCache("", {{"OPTIONS": {{"NAME": "{name}", "TIMEOUT": 30}}}})
assert cache.lock("plain").acquire() and cache.lock("long", timeout=600).acquire()
assert cache.lock("short", timeout=2).acquire()
with cache.lock("released", timeout=600):
    pass
"""
    code, _, errors = ended(user_program(cluster.endpoints, source))
    assert (code, errors) == (0, "")
    cache = CoterieCache(cluster.endpoints, {"OPTIONS": {"NAME": name, "TIMEOUT": 30}})
    with cache.client:
        for key in ("plain", "released", "short"):
            with cache.lock(key, blocking_timeout=30):
                pass
        cache.clear()
        assert cache.lock("long").locked()
        assert not cache.lock("long").acquire(blocking=False)
        assert not cache.lock("long", timeout=1).acquire(blocking_timeout=0.3)
        long = cache.lock("long", thread_local=False)
        with ThreadPoolExecutor() as pool:
            waiter = pool.submit(long.acquire, blocking_timeout=30)
            until(lambda: cache.client.locks(long.name)[0].waiters, "the waiter")
            assert release_command(cluster, long.name).exit_code == 0
            assert waiter.result() and long.owned()


def release_command(cluster, name):
    env = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints), "COTERIE_KEYS": cluster.keys or None}
    return CliRunner().invoke(cli, ["locks", "release", name], env=env)


def release_over_http(cluster, name):
    url = f"{cluster.http[0]}/api/lock/release?name={urllib.parse.quote(name, safe='')}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, method="POST")) as response:
        return json.load(response)["count"] == 1


@pytest.mark.parametrize("way", ["command", "client", "dashboard"])
def test_every_forced_release_frees_a_lock_with_a_timeout(cluster, name, way):
    cache = CoterieCache(cluster.endpoints, {"OPTIONS": {"NAME": name, "TIMEOUT": 30}})
    release = {
        "command": lambda name: release_command(cluster, name).exit_code == 0,
        "client": cache.client.force_release,
        "dashboard": lambda name: release_over_http(cluster, name),
    }[way]
    with cache.client:
        old, new = cache.lock("l", timeout=600), cache.lock("l", timeout=600)
        assert old.acquire() and release(old.name)
        assert new.acquire(blocking=False) and not old.owned()
        for late_call in (old.reacquire, old.release):
            with pytest.raises(LockNotOwnedError, match="by force"):
                late_call()
        new.release()
        assert not release(old.name)


def test_a_lock_with_a_timeout_outlasts_its_session(backend):
    cache = backend(SESSION_TTL=11)  # It has a client of its own.
    lock = cache.lock("l", timeout=600)
    with cache.client:
        assert lock.acquire()
    with cache.client:
        assert not cache.lock("l").acquire(blocking=False)
        assert lock.owned() and lock.extend(60)
        lock.release()
        assert not lock.locked()


@pytest.mark.slow
def test_the_default_cache_evicts_before_a_small_node_is_full():
    with new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": "16MiB"}) as cluster:
        cache = CoterieCache(cluster.endpoints, {"OPTIONS": {"TIMEOUT": 30}})
        with cache.client as client:
            assert all(cache.set(f"page-{n}", bytes(100_000)) for n in range(200))
            assert cache.has_key("page-199") and not cache.has_key("page-0")
            [info] = client.caches()
    assert (info.name, info.durable, info.max_bytes) == ("django-default", True, 4 << 20)


def test_a_named_cache_keeps_its_stored_settings(backend, name):
    assert backend(NAME=name, DURABLE=False).set("k", 1)
    assert backend(NAME=name).get("k") == 1


@pytest.mark.slow
def test_the_default_cache_survives_the_crash_of_a_node(whole):
    cache = CoterieCache(whole.endpoints, {"OPTIONS": {"TIMEOUT": 30, "NEAR": 0}})
    with cache.client:
        assert all(cache.add(f"lock-{n}", "first") for n in range(30))
        whole.kill(whole.leader(1))
        assert not any(cache.add(f"lock-{n}", "second") for n in range(30))


def test_an_option_beside_options_is_refused():
    with pytest.raises(ImproperlyConfigured, match="move it into OPTIONS"):
        CoterieCache("", {"DURABLE": True})


def test_another_version_keeps_the_expiry(cache):
    cache.set("a", 1, None)
    cache.set("b", 2, 10_000)
    assert (cache.incr_version("a"), asyncio.run(cache.aincr_version("b"))) == (2, 2)
    assert cache.get_many(list("ab")) == {} and cache.get_many(list("ab"), 2) == {"a": 1, "b": 2}
    assert cache.ttl("a", 2) is None and cache.ttl("b", 2) > 9_000
    with pytest.raises(ValueError, match="not found"):
        cache.decr_version("a")


def test_patterns_need_a_key_function_that_keeps_keys(backend):
    cache = backend({"KEY_FUNCTION": lambda key, prefix, version: key.encode().hex()})
    with pytest.raises(ImproperlyConfigured, match="KEY_FUNCTION"):
        cache.delete_pattern("a*")


@pytest.mark.parametrize(
    "location",
    [
        "coterie://{0},127.0.0.1:1/shop?keys={1}",
        "coterie://{0}/shop?keys={1};coterie://127.0.0.1:1",
        "tcp://127.0.0.1:1, coterie://{0}/shop/?keys={1}",
    ],
)
def test_a_url_gives_endpoints_namespace_and_keys(secure, backend, location):
    location = location.format(secure.endpoints[0].removeprefix("tcp://"), secure.keys)
    CoterieCache(location, {}).set("k", location)
    assert backend(NAME="shop.django-default").get("k") == location


@pytest.mark.parametrize(
    ("location", "options", "text"),
    [
        ("", {"NAER": 1}, "NAER"),
        ("", {"serializer": "json"}, "SERIALIZER"),
        ("", {"CLIENT_CLASS": "django_redis.client.HerdClient"}, "CLIENT_CLASS"),
        ("", {"NEAR": -1}, "near"),
        ("", {"IGNORE_EXCEPTIONS": "no"}, "True or False"),
        ("", {"DURABLE": "no"}, "True or False"),
        ("coterie://127.0.0.1:1/shop;coterie://127.0.0.1:2/blog", {}, "different namespaces"),
        (["coterie://127.0.0.1:1?keys=a", "coterie://127.0.0.1:2?keys=b"], {}, "two values"),
        ("redis://127.0.0.1:1/0", {}, "redis"),
        ("coterie://127.0.0.1:1?db=1", {}, "'db'"),
        ("coterie://:secret@127.0.0.1:1", {}, "URL like"),
    ],
)
def test_bad_settings_are_named(location, options, text):
    with pytest.raises(ImproperlyConfigured, match=text):
        CoterieCache(location, {"OPTIONS": options})


def test_an_unknown_option_is_refused_with_all_valid_ones(backend):
    with pytest.raises(ImproperlyConfigured, match=r"use .*DURABLE.*IGNORE_EXCEPTIONS"):
        backend(IGNORE_EXCEPTION=True)
