"""The Flask-Caching backend, and the examples of the Flask guides."""

import re
import uuid

import pytest
from cachelib.serializers import RedisSerializer
from flask import Flask, request, session
from flask_caching import Cache

BACKEND = "coterie.clients.contrib.flask.CoterieCache"


@pytest.fixture
def make(cluster):
    name = uuid.uuid4().hex

    def make(app=None, **config):
        options = {"name": name, "timeout": 30, **config.pop("CACHE_OPTIONS", {})}
        config |= {"CACHE_COTERIE_URL": cluster.endpoints, "CACHE_OPTIONS": options}
        return Cache(app or Flask(__name__), config={"CACHE_TYPE": BACKEND, **config})

    return make


def test_values_are_stored_counted_and_deleted(make):
    cache = make()
    assert cache.set("a", {"x": 1}) and cache.add("b", 1) and not cache.add("b", 2)
    assert cache.set_many({"c": None, "é" * 300: 4, "large": bytes(65 << 20)}) == ["c", "é" * 300]
    assert cache.get_many("a", "no", "é" * 300) == [{"x": 1}, None, 4]
    assert cache.has("c") and not cache.has("large")
    assert (cache.cache.inc("b", 2), cache.cache.dec("n")) == (3, -1)
    assert cache.delete("a") and cache.delete_many("b", "no") == ["b", "no"]
    assert cache.get_dict("a", "b", "n") == {"a": None, "b": None, "n": -1}


def test_clear_keeps_other_prefixes(make):
    one, other = make(CACHE_KEY_PREFIX="a*"), make(CACHE_KEY_PREFIX="ab")
    one.set_many({"k": 1, "x" * 999: 1})
    other.set("k", 2)
    assert one.clear() and one.get_many("k", "x" * 999) == [None, None] and other.get("k") == 2


def test_a_memoized_result_is_kept_until_it_is_deleted(make):
    cache, calls = make(), []

    @cache.memoize()
    def square(n):
        calls.append(n)
        return n * n

    assert [square(2), square(2), square(3)] == [4, 4, 9]
    cache.delete_memoized(square)
    assert square(2) == 4 and calls == [2, 3, 2]


OTHER_BACKENDS_SETTINGS = [
    {"CACHE_REDIS_DB": 2},
    {"CACHE_REDIS_URL": "redis://127.0.0.1:1"},
    {"CACHE_MEMCACHED_SERVERS": ["127.0.0.1:1"]},
    {"CACHE_DIR": "pages"},
    {"CACHE_ARGS": [1]},
    {"CACHE_SERIALIZER": RedisSerializer},
]
MISSPELT_URL = {"CACHE_COTERIE_URI": "coterie://127.0.0.1:1"}


def app_with(**config):
    app = Flask(__name__)
    app.config.update(config)
    return app


@pytest.mark.parametrize("setting", [*OTHER_BACKENDS_SETTINGS, MISSPELT_URL], ids=min)
def test_a_setting_that_would_be_ignored_is_refused(make, setting):
    for app, own in (
        (app_with(), setting),
        (app_with(CACHE_TYPE="RedisCache"), setting),
        (app_with(**setting), {}),
        (app_with(CACHE_TYPE=BACKEND, **setting), {}),
    ):
        with pytest.raises(ValueError, match=min(setting)):
            make(app, **own)


@pytest.mark.filterwarnings("ignore:CACHE_SERIALIZER is set")
@pytest.mark.parametrize("setting", OTHER_BACKENDS_SETTINGS, ids=min)
def test_the_settings_of_the_apps_other_backend_are_left_alone(make, setting):
    cache = make(app_with(CACHE_TYPE="RedisCache", **setting))
    assert cache.set("k", [1]) and cache.get("k") == [1]


def test_no_unrelated_setting_is_compared(make):
    class Array:
        def __ne__(self, other):
            raise ValueError("the truth value is ambiguous")

    assert make(app_with(CACHE_TYPE="RedisCache", WEIGHTS=Array())).set("k", 1)


def test_a_misspelt_url_is_refused_beside_another_backend(make):
    with pytest.raises(ValueError, match=min(MISSPELT_URL)):
        make(app_with(CACHE_TYPE="RedisCache", **MISSPELT_URL))


def test_the_default_cache_is_durable_and_has_a_size(make, client):
    assert make(CACHE_OPTIONS={"name": "flask-sized"}).set("k", 1)
    [info] = client.caches(after="flask-size", limit=1)
    assert (info.name, info.durable) == ("flask-sized", True) and info.max_bytes


def test_a_bad_option_is_named(make):
    with pytest.raises(ValueError, match="NAER"):
        make(CACHE_OPTIONS={"naer": 1})


@pytest.mark.parametrize(
    ("page", "cache", "statuses"),
    [("flask.md", "flask-default", [200, 200, 200]), ("rate-limits.md", "limits", [200, 200, 429])],
)
def test_the_examples_run(cluster, root, page, cache, statuses):
    source, *_ = re.findall(r"```python\n(.*?)```", (root / "docs" / page).read_text(), re.DOTALL)
    namespace, scope = uuid.uuid4().hex, {"__name__": __name__}
    address = f"{cluster.endpoints[0].removeprefix('tcp://')}/{namespace}"
    exec(source.replace("127.0.0.1:7001", address), scope)  # noqa: S102
    assert [scope["app"].test_client().get("/").status_code for _ in statuses] == statuses
    with cluster.client() as client:
        assert len(client.cache(f"{namespace}.{cache}")) == 1


def test_the_guides_sessions_are_shared_by_two_sites(cluster, root):
    source = "\n".join(
        re.findall(r"```python\n(.*?)```", (root / "docs/flask.md").read_text(), re.S)
    )
    address = f"{cluster.endpoints[0].removeprefix('tcp://')}/{uuid.uuid4().hex}"

    def visit():
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    browsers = []
    for _ in range(2):
        exec(source.replace("127.0.0.1:7001", address), scope := {"__name__": __name__})  # noqa: S102
        scope["app"].add_url_rule("/visit", view_func=visit)
        browsers.append(scope["app"].test_client())
    assert browsers[0].get("/visit").text == "1"
    browsers[1].set_cookie("session", browsers[0].get_cookie("session").value)
    assert [browser.get("/visit").text for browser in browsers] == ["2", "3"]


def test_a_callable_prefix_separates_tenants(make):
    cache = make(CACHE_KEY_PREFIX=lambda: request.path)
    for tenant in ("/a/", "/b/"):
        with cache.app.test_request_context(tenant):
            assert cache.get("page") is None
            cache.set_many({"page": tenant, "other": 1})
            cache.delete_many("other")
    with cache.app.test_request_context("/a/"):
        cache.clear()
        assert not cache.has("page")
    with cache.app.test_request_context("/b/"):
        assert cache.get_many("page", "other") == ["/b/", None]
