"""The rules for keys, memoized results and `rlock` ownership are frozen. Add cases; change none."""

import asyncio
import collections
import contextvars
import copy
import dataclasses
import datetime
import functools
import importlib
import ipaddress
import pathlib
import pickle
import sys
import threading
import types
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from fractions import Fraction

import pytest

import coterie

SOURCE = """
import collections, dataclasses, enum, functools

Point = collections.namedtuple("Point", "x y")
Color = enum.Enum("Color", "RED")

@dataclasses.dataclass
class Cart:
    shop: str

    @functools.cached_property
    def prices(self):
        return [1]

class Html(str):
    def __str__(self):
        return self

class Record(dict):
    __getattr__ = dict.get

class Attributes(dict):
    def __init__(self, **items):
        self.__dict__ = self
        self.update(items)

class Rows(list):
    def __init__(self, rows, total):
        super().__init__(rows)
        self.total = total

class Count(int): ...
class Pair(tuple): ...
class Tags(frozenset): ...
class Ordered(collections.OrderedDict): ...

calls = []

def add(one, other=2):
    return one + other

def total(cart, *, times=1):
    calls.append(cart)
    return sum(price for price in cart.prices) * times
"""


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """A module with a fixed name, which keys include."""
    (tmp_path / "frozen_shop.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield importlib.import_module("frozen_shop")
    del sys.modules["frozen_shop"]


NAMES = {
    "collections": collections, "datetime": datetime, "ipaddress": ipaddress, "pathlib": pathlib,
    "uuid": uuid, "Decimal": Decimal, "Fraction": Fraction,
}  # fmt: skip


def build(expression, shop):
    return eval(expression, NAMES | vars(shop))  # noqa: S307


def supported(expressions):
    return [one for one in expressions if "frozendict" not in one or sys.version_info >= (3, 15)]


KEYS = {
    "None": "(None)",
    "True": "(True)",
    "1": "(1)",
    "1.0": "(1.0)",
    "2**70": "(1180591620717411303424)",
    "'1'": "('1')",
    "b'1'": "(b'1')",
    "'x' * 300": "(a5d84c670215e4ed287eb3066813695eb9f31a87)",
    "(1,)": "((1,))",
    "[1]": "([1,])",
    "{2, 1}": "({1,2})",
    "{'b': 1, 'a': 2}": "({'a':2,'b':1:})",
    "{1: (2,)}": "({1:(2,):})",
    "frozenset({1})": "(<builtins.frozenset {1}>)",
    "range(3)": "(<builtins.range 'range(0, 3)'>)",
    "Decimal('1.0')": "(Decimal('1.0'))",
    "Fraction(1, 3)": "(Fraction(1, 3))",
    "uuid.UUID(int=1)": "(UUID('00000000-0000-0000-0000-000000000001'))",
    "datetime.date(2024, 3, 1)": "(datetime.date(2024, 3, 1))",
    "datetime.datetime(2024, 3, 1, tzinfo=datetime.UTC)": (
        "(datetime.datetime:datetime.datetime(2024, 3, 1, 0, 0, tzinfo=datetime.timezone.utc)"
        ":datetime.datetime(2024, 3, 1))"
    ),
    "datetime.timedelta(1)": "(datetime.timedelta(days=1))",
    "pathlib.PurePosixPath('a')": "(<PurePosixPath 'a'>)",
    "ipaddress.ip_address('::1')": "(<ipaddress.IPv6Address '::1'>)",
    "collections.OrderedDict(b=1, a=2)": "(<collections.OrderedDict [('b',1,),('a',2,),]>)",
    "collections.Counter('aa')": "(<collections.Counter {'a':2:}>)",
    "collections.deque([1], 2)": "(<collections.deque ([1,],2,)>)",
    "Point(1, 2)": "(<frozen_shop.Point ([1,2,],None,)>)",
    "Color.RED": "(<frozen_shop.Color 'RED'>)",
    "Cart('a')": "(<frozen_shop.Cart {'shop':'a':}>)",
    "Html('a')": "(frozen_shop.Html:'a':'a')",
    "frozendict(b=1, a=2)": "(<builtins.frozendict {'a':2,'b':1:}>)",
}


@pytest.mark.parametrize("expression", supported(KEYS))
def test_a_value_has_its_key(shop, expression):
    assert coterie.key(build(expression, shop)) == KEYS[expression]


@pytest.mark.parametrize("expression", ["object()", "iter([])", "lambda: 1", "Rows([], 1)"])
def test_a_value_of_unknown_state_has_no_key(shop, expression):
    with pytest.raises(TypeError):
        coterie.key(build(expression, shop))


def test_a_call_has_its_stored_key(client, name, shop):
    cache = client.cache(name)
    cache.memoize()(shop.add)(1)
    cache.memoize(key=lambda one, other: other)(shop.add)(1, other=3)
    cache.memoize()(shop.Cart)("a")
    assert sorted(cache.keys()) == [
        "frozen_shop.Cart('a')+",
        "frozen_shop.add(('*',(2,),))(1,2)",
        "frozen_shop.add(('*',(2,),))(=3)",
    ]


SUBCLASSES = [
    "Html('<b>')", "[Html('a')]", "Record(a=Html('b'))", "Attributes(a=1)", "Rows([1], total=9)",
    "Count(2**70)", "Pair((1, 2))", "Tags({1})", "Ordered(b=1, a=2)",
    "[{frozendict(a=1): Point(frozendict(), 0)}]",
]  # fmt: skip


def describe(value):
    items = value.items() if isinstance(value, dict) else value if isinstance(value, list) else ()
    state = getattr(value, "__dict__", None)
    return type(value), repr(value), list(map(describe, items)), state is value or state


@pytest.mark.parametrize("codec", [None, "json", "msgpack", pickle])
def test_a_result_comes_back_as_it_was(client, name, shop, codec):
    @client.cache(name, codec=codec).memoize(key=str)
    def result(expression):
        computed.append(expression)
        return build(expression, shop)

    computed, expressions = [], supported([*KEYS, *SUBCLASSES])
    if codec is pickle:
        expressions.remove("Attributes(a=1)")  # Pickle itself separates its items and attributes.
    for expression in expressions * 2:
        assert describe(result(expression)) == describe(build(expression, shop)), expression
    assert computed == expressions


def cart(shop, prices):
    """Its property is not read yet (None), read ("read"), or assigned."""
    made = shop.Cart("books")
    if prices == "read":
        assert made.prices
    elif prices is not None:
        made.prices = prices
    return made


@pytest.mark.parametrize("codec", [None, "json", pickle])
@pytest.mark.parametrize(
    ("first", "second", "is_hit"),
    [
        (None, None, True),
        (None, "read", True),
        (None, [1], True),
        (None, [7], False),
        ("read", "read", True),
        ([7], [7], True),
        ([7], [8], False),
        ([7], None, False),
        ([7], "read", False),
    ],
)
def test_a_cached_property_selects_the_result(client, name, shop, codec, first, second, is_hit):
    total = client.cache(name, codec=codec, near=10).memoize()(shop.total)
    expected = [sum(cart(shop, prices).prices) for prices in (first, second, second)]
    assert [total(cart(shop, prices)) for prices in (first, second, second)] == expected
    assert len(shop.calls) == (1 if is_hit else 2)
    assert total.invalidate(cart(shop, [99])) and not list(client.cache(name).keys())


@pytest.mark.parametrize("codec", [None, "json", pickle])
@pytest.mark.parametrize("form", [int, Decimal], ids=["plain", "extended"])
@pytest.mark.parametrize("reads", [True, False])
def test_callers_with_other_properties_keep_their_results(client, name, shop, codec, form, reads):
    @client.cache(name, codec=codec, near=10).memoize(ttl=600, key=lambda one: one)
    def total(one):
        shop.calls.append(one)
        return form(sum((one if reads else copy.copy(one)).prices))

    for order in ([None, [7], [8], [9]], [[7], [8], None, [9]]):
        shop.calls.clear()
        for prices in order * 3:
            found = total(cart(shop, prices))
            assert (type(found), found) == (form, sum(prices or [1]))
        assert len(shop.calls) == 4
        assert total.invalidate(cart(shop, None)) and not list(client.cache(name).keys())


def test_equal_results_are_stored_once(client, name, shop):
    @client.cache(name).memoize(key=lambda one: one)
    def page(one):
        shop.calls.append(one)
        return b"x" * 800_000

    for price in [*range(8)] * 2:
        assert len(page(cart(shop, [price]))) == 800_000
    assert len(shop.calls) == 8


@pytest.mark.parametrize("size", [1_000, 600_000])
def test_a_key_does_not_grow_with_the_values_of_a_property(client, name, shop, size):
    cache = client.cache(name)

    @cache.memoize(key=lambda one: one)
    def page(one):
        shop.calls.append(one)
        return bytes(one.prices) * size

    for price in range(10):
        assert page(cart(shop, [price])) == page(cart(shop, [price])) == bytes([price]) * size
    assert len(shop.calls) == 10
    assert [len(cache[key]) < 5 * size for key in cache.keys()] == [True]  # noqa: SIM118


def test_a_key_does_not_grow_with_the_values_that_give_one_result(client, name, shop):
    cache = client.cache(name)
    total = cache.memoize()(shop.total)
    sizes = []
    for price in range(50):
        assert total(cart(shop, [price, -price])) == 0
        sizes += [len(value) for value in cache.get_many(list(cache.keys())).values()]
    assert sizes[0] < sizes[-10] == sizes[-1]


def test_a_new_result_prolongs_no_other(client, name, shop):
    cache = client.cache(name)
    cache.memoize(ttl=600)(shop.total)(cart(shop, [7]))
    [key] = cache.keys()
    for price, ttl, expected in [(8, 6_000, 600), (9, None, 600), (10, 100, 100)]:
        assert cache.memoize(ttl=ttl)(shop.total)(cart(shop, [price])) == price
        assert expected - 60 < cache.ttl(key) < expected + 30
    assert cache.memoize()(shop.total)(cart(shop, [7])) == 7
    assert len(shop.calls) == 4


def test_one_large_result_leaves_the_others_checked(client, name, shop):
    @client.cache(name, codec="json").memoize(key=lambda one, size: (one, size))
    def padded(one, size):
        return [sum(copy.copy(one).prices), "x" * size]

    with pytest.warns(RuntimeWarning, match="not cached"):
        assert padded(cart(shop, [5]), 800_000)[0] == 5
    assert padded(cart(shop, None), 800_000)[0] == 1
    assert [padded(cart(shop, prices), 1)[0] for prices in (None, [7])] == [1, 7]


def test_a_property_counts_even_if_the_call_leaves_it_unread(client, name, shop):
    total = client.cache(name).memoize()(shop.total)

    @client.cache(name).memoize(key=lambda one: one)
    def invoice(one):
        return total(one)

    assert total(cart(shop, None)) == invoice(cart(shop, None)) == 1
    assert invoice(cart(shop, [7])) == 7


def test_a_function_may_change_an_assigned_property(client, name, shop):
    @client.cache(name).memoize()
    def halve(one):
        one.prices = [one.prices[0] // 2]
        return one.prices

    assert [halve(cart(shop, [price])) for price in (100, 50)] == [[50], [25]]


def test_a_captured_value_counts_with_its_properties(client, name):
    @dataclasses.dataclass(frozen=True)
    class Tariff:
        rate = functools.cached_property(lambda _: 1)

    def priced(rate):
        vars(tariff := Tariff())["rate"] = rate

        @client.cache(name).memoize()
        def price(count):
            return count * tariff.rate

        return price

    assert [priced(rate)(10) for rate in (2, 3)] == [20, 30]


@pytest.mark.parametrize(
    ("codec", "result"),
    [(types.SimpleNamespace(dumps=lambda n: b"%d" % n, loads=int), 1), ("json", "x" * 800_000)],
    ids=["no text", "large"],
)
def test_a_result_that_cannot_carry_its_properties_is_stored(client, name, shop, codec, result):
    @client.cache(name, codec=codec).memoize(key=lambda one: one)
    def first(one):
        shop.calls.append(one.prices)
        return result

    assert first(cart(shop, None)) == first(cart(shop, None)) == result
    assert len(shop.calls) == 1


def test_a_cached_property_may_refer_back_to_its_owner(client, name, shop):
    @client.cache(name).memoize()
    def last(carts):
        return carts[0].prices[-1]

    carts = [cart(shop, []), cart(shop, [])]
    for price, one in enumerate(carts):
        one.prices += [*carts, price]
    assert [last([one]) for one in carts * 2] == [0, 1, 0, 1]


def test_a_cached_property_of_unknown_state_is_ignored_with_a_warning(client, name, caplog):
    @dataclasses.dataclass
    class Account:
        connection = functools.cached_property(lambda _: object())

    @client.cache(name).memoize()
    def token(account):
        return account.connection and uuid.uuid4()

    accounts = [Account(), Account()]
    assert all(one.connection for one in accounts)
    assert token(accounts[0]) == token(accounts[1])
    assert "Account.connection is unknown" in caplog.text


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("import collections", "# moved\n\nimport collections", True),
        ("    calls.append(cart)", "    # counted\n\n    calls.append( cart )  # here", True),
        ("        return [1]", "        # a default\n        return [1]", True),
        ("* times", "* times * 1.0", False),
        ("return [1]", "return [1, 0]", False),
    ],
)
def test_only_a_changed_definition_gets_new_keys(client, name, shop, old, new, is_same):
    cache = client.cache(name)
    cache.memoize()(shop.total)(shop.Cart("a"))
    pathlib.Path(shop.__file__).write_text(SOURCE.replace(old, new))
    importlib.reload(shop)
    assert cache.memoize()(shop.total).invalidate(shop.Cart("a")) == is_same


def reenters(lock):
    if is_taken := lock.acquire(blocking=False):
        lock.release()
    return is_taken


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


PLACES = {
    "the same code": lambda probe: probe(),
    "a copy of the context": lambda probe: contextvars.copy_context().run(probe),
    "a new context": lambda probe: contextvars.Context().run(probe),
    "another thread": in_thread,
    "another thread with the context": lambda probe: in_thread(
        contextvars.copy_context().run, probe
    ),
}


@pytest.mark.parametrize(
    ("place", "on_main_thread", "on_another"),
    [
        ("the same code", True, True),
        ("a copy of the context", True, True),
        ("a new context", True, False),
        ("another thread", False, False),
        ("another thread with the context", False, False),
    ],
)
def test_who_reenters_a_threads_rlock(client, name, place, on_main_thread, on_another):
    def attempt():
        with client.rlock(name):
            return PLACES[place](lambda: reenters(client.rlock(name)))

    assert threading.current_thread() is threading.main_thread()
    assert (attempt(), in_thread(attempt)) == (on_main_thread, on_another)


def test_a_child_task_and_a_later_one_reenter_but_a_sibling_does_not(client, name):
    lock = client.rlock(name)

    async def probe():
        return reenters(lock)

    async def hold():
        lock.acquire()
        await asyncio.sleep(0)
        return await asyncio.create_task(probe())

    async def main():
        child, sibling = await asyncio.gather(hold(), probe())
        return child, sibling, await asyncio.create_task(probe())

    assert asyncio.run(main()) == (True, False, True)
    lock.release()


def test_an_async_rlock_belongs_to_its_task(cluster, name):
    async def main():
        async def probe():
            if is_taken := await lock.acquire(blocking=False):
                await lock.release()
            return is_taken

        async with cluster.async_client() as client, (lock := client.rlock(name)):
            return await probe(), await asyncio.create_task(probe())

    assert asyncio.run(main()) == (True, False)
