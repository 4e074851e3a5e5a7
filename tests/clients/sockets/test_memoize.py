"""Memoization: which calls share a result, invalidation, and the types it keeps."""

import dataclasses
import datetime
import sys
import threading
import types
import uuid

import msgpack
import pytest

import coterie
from coterie.clients.cache.call_keys import CallKeys
from coterie.clients.cache.results import ResultCodec

from support.fixtures import module_client  # noqa: F401


@pytest.fixture
def cache(client):
    return client.cache(f"memoize/{uuid.uuid4()}")


class Tenant:
    def __init__(self, name):
        self.name = name

    def __call__(self, number):
        return self.name


@dataclasses.dataclass(frozen=True, slots=True)
class Price:
    amount: object


def echo(value):
    return value


def test_equal_immutable_captures_share_results(cluster):
    def key(name):
        with cluster.client() as client:
            captured = (Price(1), client, client.cache(name), threading.Lock(), echo, uuid)

        def function():
            return captured

        return CallKeys(function, None).of((), {})

    assert key("a") == key("a") != key("b")


def test_a_mutable_default_counts_only_in_calls_that_use_it():
    def keys(recursive):
        def plain(n, tenant=Tenant("a")):  # noqa: B008
            return n

        def nested(n, tenant=Tenant("a")):  # noqa: B008
            return nested(0) if n else tenant.name

        return CallKeys(nested if recursive else plain, None)

    ours, theirs = keys(False), keys(False)
    assert ours.of((1, "b"), {}) == theirs.of((), {"n": 1, "tenant": "b"}) != ours.of((1, "c"), {})
    with pytest.raises(TypeError, match="plain: it captures a Tenant"):
        ours.of((1,), {})
    with pytest.raises(TypeError, match="captures a Tenant"):
        keys(True).of((1, "b"), {})


@pytest.mark.parametrize("name", ["echo", "Tenant"])
def test_decoding_calls_nothing_that_the_data_names(name):
    data = msgpack.packb([msgpack.ExtType(67, f"{__name__}:{name}".encode()), {}])
    with pytest.raises(TypeError):
        ResultCodec().loads(data, True)


def test_a_pandas_timestamp_keeps_its_released_key(monkeypatch):
    members = {"__module__": "pandas", "__slots__": ("_value",), "__repr__": lambda _: "shown"}
    kind = type("Timestamp", (datetime.datetime,), members)
    monkeypatch.setitem(sys.modules, "pandas", types.SimpleNamespace(Timestamp=kind))
    moment = kind(2024, 1, 1)
    moment._value = object()
    assert coterie.key(moment) == "(pandas.Timestamp:shown:Timestamp(2024, 1, 1))"


if sys.version_info >= (3, 14):

    def test_annotations_may_name_what_is_not_defined(cache):
        class Node:
            @cache.memoize(key=lambda self, n: n)
            def child(self, n: Undefined) -> Node:  # noqa: F821
                return n

        assert Node().child(1) == 1
