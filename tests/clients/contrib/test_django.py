"""The Django cache backend. tests/examples/test_shop.py runs it under gunicorn."""

import pickle
import uuid

import pytest

from coterie.clients.contrib._shared.names import valid_name
from coterie.clients.contrib.django import CoterieCache

from support.clusters import new_cluster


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


@pytest.mark.filterwarnings("ignore:Cache key")
def test_a_released_backend_reads_the_value_of_a_long_key(backend):
    cache = backend(NAME="long")
    cache.set("x" * 999, [1])
    assert pickle.loads(cache.client.cache("long")[valid_name(":1:" + "x" * 999)]) == [1]  # noqa: S301
