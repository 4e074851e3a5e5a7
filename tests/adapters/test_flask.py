"""The Flask-Caching backend, and the examples of the Flask guides."""

import uuid

import pytest
from flask import Flask
from flask_caching import Cache

BACKEND = "coterie.clients.contrib.flask.CoterieCache"


@pytest.fixture
def make(cluster):
    name = uuid.uuid4().hex

    def make(**config):
        options = {"name": name, "timeout": 30, **config.pop("CACHE_OPTIONS", {})}
        config |= {"CACHE_COTERIE_URL": cluster.endpoints, "CACHE_OPTIONS": options}
        return Cache(Flask(__name__), config={"CACHE_TYPE": BACKEND, **config})

    return make


def test_zero_means_no_expiry(make):
    cache = make(CACHE_DEFAULT_TIMEOUT=1_000, CACHE_KEY_PREFIX="app/")
    cache.set("default", 1)
    cache.set("never", 1, 0)
    stored = cache.cache.client.cache(cache.cache._cache.name)
    assert 900 < stored.ttl("app/default") <= 1_000 and stored.ttl("app/never") is None
