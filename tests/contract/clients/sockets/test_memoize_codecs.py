"""`memoize` in a cache whose codec is the program's own."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.fixtures import module_client  # noqa: F401

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


class Numbers:
    """It knows one type, and notes what it is given."""

    def __init__(self):
        self.given = []

    def dumps(self, number):
        self.given.append(number)
        return b"%d" % number

    def loads(self, data):
        self.given.append(data)
        return int(data)


class Scrambled:
    def dumps(self, value):
        return json.dumps(value)[::-1]

    def loads(self, data):
        return json.loads(data[::-1])


CALLS = []
ORDERS = [{"a": 1, "b": 2}, {"b": 2, "a": 1}]
"""They are equal, so they share a key. But a function can tell them apart."""


def first(prices):
    CALLS.append(prices)
    return next(iter(prices.values()))


def secret(prices):
    return "secret", first(prices)


@pytest.fixture
def name():
    CALLS.clear()
    return f"codecs/{uuid.uuid4()}"


@pytest.mark.parametrize("near", [0, 10])
def test_a_codec_for_one_type_gets_only_the_results(client, name, near):
    codec = Numbers()
    cache = client.cache(name, codec=codec, near=near)
    one, other = cache.memoize()(first), cache.memoize()(first)
    assert [call(order) for call in (one, other, one) for order in ORDERS] == [1, 2] * 3
    assert len(CALLS) == 2
    assert dict(cache.items()), "a listing still works"
    assert set(codec.given) == {1, 2, b"1", b"2"}
    assert other.invalidate(ORDERS[0]) and not len(cache)


def test_waiting_callers_get_the_result(client, name):
    cache = client.cache(name, codec=Numbers())
    functions = [cache.memoize()(first) for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda call: call(ORDERS[1]), functions)) == [2] * 4
    assert len(CALLS) == 1


def test_no_result_passes_the_codec_by(client, name):
    """A codec may encrypt. This one would also turn a tuple into a list."""
    function = client.cache(name, codec=Scrambled()).memoize()(secret)
    assert [function(order) for order in ORDERS * 2] == [("secret", 1), ("secret", 2)] * 2
    assert len(CALLS) == 2
    assert not any(b"secret" in value for value in client.cache(name).values())
