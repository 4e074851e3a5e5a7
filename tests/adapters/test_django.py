"""The Django cache backend. tests/examples/test_shop.py runs it under gunicorn."""

import pickle
import uuid

import pytest

import coterie
from coterie.clients.contrib._shared import objects
from coterie.clients.contrib._shared.large_values import LargeValues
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


MANY = [f"k{number}" for number in range(20)]
LARGE = bytes(2 << 20)


@pytest.mark.parametrize(
    ("call", "refused", "earlier"),
    [
        (lambda cache: cache.set_many(dict.fromkeys(MANY, "new")), "set_many", 1),
        (lambda cache: cache.set_many({"k0": "new", "k1": LARGE}), "store", 0),
        (lambda cache: cache.set_many({"k0": LARGE, "k1": LARGE}), "store", 1),
        (lambda cache: cache.delete_many(MANY), "delete_many", 1),
        (lambda cache: cache.delete_pattern("k*"), "delete_many", 1),
        (lambda cache: cache.incr_version("k0"), "delete", 0),
    ],
    ids=["set_many", "small and large", "two large", "delete_many", "pattern", "incr_version"],
)
def test_a_call_that_fails_midway_is_indeterminate(backend, monkeypatch, call, refused, earlier):
    cache = backend()
    cache.set_many(dict.fromkeys(MANY, "old"))
    method, is_admitted = getattr(LargeValues, refused), iter([True] * earlier)

    def refusing(*arguments):
        if not next(is_admitted, False):
            raise coterie.Unavailable("no leader")
        return method(*arguments)

    for limit in "KEYS_AT_ONCE", "AT_ONCE":
        monkeypatch.setattr(objects, limit, len(MANY) // 2)
    monkeypatch.setattr(LargeValues, refused, refusing)
    with pytest.raises(coterie.Indeterminate, match=r"only some keys.*no leader"):
        call(cache)
