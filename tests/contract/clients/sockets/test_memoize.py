"""Memoization: which calls share a result, invalidation, and the types it keeps."""

import asyncio
import collections
import dataclasses
import datetime
import enum
import functools
import inspect
import ipaddress
import pathlib
import subprocess
import sys
import threading
import types
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from decimal import Decimal
from fractions import Fraction

import msgpack
import pydantic
import pytest

import coterie

from support.clusters import new_cluster
from support.fixtures import module_client  # noqa: F401
from support.processes import DEADLINE_S, until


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


Point = collections.namedtuple("Point", "x y")
Access = enum.Flag("Access", "READ WRITE")
Level = enum.IntEnum("Level", "LOW")


def echo(value):
    return value


def functions_for(name):
    """One function for each way to capture a tenant."""
    tenant, settings, price = Tenant(name), {}, Price(name)

    class Local:
        owner = name

        @classmethod
        def read(cls, n):
            return cls.owner

    def of_object(n):
        return tenant.name

    def of_dict(n):
        return settings["name"]

    def of_dataclass(n):
        return price.amount

    def of_function(n):
        return of_object(n)

    def of_default(n, who=name):
        return who

    def of_keyword(n, *, who=tenant):
        return who.name

    def of_later(n):
        return later

    functions = [
        tenant,
        tenant.__call__,
        {7: name}.get,
        Local.read,
        functools.partial(Tenant.__call__, tenant),
        functools.cache(of_default),
        of_object,
        of_dict,
        of_dataclass,
        of_function,
        of_default,
        of_keyword,
        of_later,
    ]
    later = settings["name"] = name
    return functions


def test_tenants_never_share_results(cache):
    for name in ("north", "south"):
        results = []
        for function in functions_for(name):
            try:
                results.append(cache.memoize()(function)(7))
            except TypeError as error:
                assert "key=" in str(error)
                assert cache.memoize(key=lambda n, name=name: (name, n))(function)(7) == name
        assert results == [name] * 4, "those that capture only constants"


def test_a_function_that_captures_its_database_needs_a_key(cache):
    def create_app(prices, **options):
        @cache.memoize(**options)
        def price(article):
            return prices[article]

        return price

    with pytest.raises(TypeError, match=r"captures a dict.*key="):
        create_app({7: 100})
    prices = {7: 100}
    reader, writer = create_app(prices, key=echo), create_app({}, key=echo)
    assert reader(7) == 100
    prices[7] = 200
    assert writer.invalidate(7) and reader(7) == 200


def order_by(columns=None, **more):
    return list(columns or more), uuid.uuid4()


def test_the_order_of_a_dict_or_of_keywords_selects_the_result(cache):
    function = cache.memoize()(order_by)
    for call in (function, lambda columns: function(**columns)):
        first, second = call({"date": 1, "name": 1}), call({"name": 1, "date": 1})
        assert (first[0], second[0]) == (["date", "name"], ["name", "date"])
        assert call({"date": 1, "name": 1}) == first and call({"name": 1, "date": 1}) == second
    assert function.invalidate({"name": 1, "date": 1}) and function.invalidate(date=1, name=1)
    assert len(cache) == 0


class Search(pydantic.BaseModel):
    page: int = 1


def passed_fields(search):
    return sorted(search.model_fields_set)


def test_equal_models_have_their_own_results_and_are_invalidated_together(cache):
    function = cache.memoize()(passed_fields)
    assert (function(Search()), function(Search(page=1))) == ([], ["page"])
    assert function.invalidate(Search(page=1)) and len(cache) == 0


SCRIPT = """
import sys, uuid, coterie

@coterie.Client(sys.argv[1], timeout=30).cache(sys.argv[2]).memoize()
def total():
    return str(uuid.uuid4())

print(total())
"""


@pytest.mark.slow
def test_each_script_has_its_own_results(cluster, name, tmp_path):
    def run(script):
        path = tmp_path / script
        path.parent.mkdir(exist_ok=True)
        path.write_text(SCRIPT)
        command = [sys.executable, path, cluster.endpoints[0], name]
        return subprocess.check_output(command, timeout=DEADLINE_S)

    results = [run(script) for script in ("sales.py", "refunds.py", "blog/sales.py", "sales.py")]
    assert len(set(results)) == 3 and results[0] == results[3]


VALUES = [
    (1, [2, (3,)]), {1, 2}, frozenset([3]), {(1, 2): 3}, 2**64, -(2**70), 1 + 2j, range(1, 9, 2),
    Decimal("9.90"), Fraction(1, 3), uuid.UUID(int=1), pathlib.Path("/a"), datetime.date.max,
    datetime.datetime(2024, 3, 1, fold=1), datetime.datetime(2024, 3, 1, tzinfo=datetime.UTC),
    datetime.time(1, 2, 3, 4), datetime.timedelta(-1, 2, 3), ipaddress.ip_network("10.0.0.0/8"),
    collections.OrderedDict(b=1, a=2), collections.Counter("aab"), collections.deque([1], 3),
    collections.defaultdict(list, a=[1]), types.SimpleNamespace(a=1), Point(1, 2), Point(2, 1),
    Price(Decimal(1)), Price(1), Access.READ | Access.WRITE, Access(0), Level.LOW, None, b"",
]  # fmt: skip


def test_standard_types_as_arguments_and_results(cache):
    calls = []

    def counted(value):
        calls.append(value)
        return value

    for function in [cache.memoize(key=echo)(counted) for _ in range(2)]:
        assert [repr(function(value)) for value in VALUES] == list(map(repr, VALUES))
    assert calls == VALUES


def test_released_keys_and_entries_are_unchanged(cache):
    assert coterie.key((1,), {2: [b""]}, d=Decimal(1)) == "((1,),{2:[b'',]:},d=Decimal('1'))"
    cache[f"{__name__}.echo(1)"] = msgpack.packb("stored earlier")
    function = cache.memoize()(echo)
    assert function(1) == "stored earlier"
    assert function((1,)) == (1,) and f"{__name__}.echo((1,))" not in cache


def test_a_result_of_a_changed_class_is_computed_again(cache):
    function = cache.memoize()(echo)
    function(Price(1))
    [(name, data)] = cache.items()
    cache[name] = data.replace(b"amount", b"before")
    assert function(Price(1)) == Price(1) and cache[name] == data


@pytest.mark.parametrize("codec", [None, "json"])
def test_an_unstorable_result_is_returned_with_a_warning(client, cache, codec):
    function = client.cache(cache.name, codec=codec).memoize(key=lambda value: 0)(echo)
    cyclic = []
    cyclic.append(cyclic)
    for value in ("x" * 1_200_000, object(), cyclic, iter([1])):
        with pytest.warns(RuntimeWarning, match="echo was returned but not cached"):
            assert function(value) is value
    assert len(cache) == 0


def test_a_memoized_method_needs_a_key_function(cache):
    class Billed(Tenant):
        @cache.memoize(key=lambda self, n: (self.name, n))
        def invoice(self, n):
            return self.name, uuid.uuid4()

        @cache.memoize()
        def unkeyed(self): ...

    north, south = Billed("north").invoice(1), Billed("south").invoice(1)
    assert (north[0], south[0]) == ("north", "south") and Billed("north").invoice(n=1) == north
    assert Billed("north").invoice.invalidate(1)
    assert Billed("north").invoice(1) != north and Billed("south").invoice(1) == south
    assert Billed.invoice.invalidate(Billed("south"), 1)
    with pytest.raises(TypeError, match="key="):
        Billed("north").unkeyed()


def test_a_memoized_function_can_call_and_invalidate_itself(cache):
    @cache.memoize()
    def fibonacci(n):
        fibonacci.invalidate(n)  # must not wait for this computation
        return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

    assert fibonacci(6) == 8 and len(cache) == 7


def test_invalidate_covers_a_running_computation(client, cache):
    begun, finish = threading.Event(), threading.Event()

    @cache.memoize(key=tuple)
    def slow():
        begun.set()
        return finish.wait(DEADLINE_S)

    with ThreadPoolExecutor() as pool:
        pool.submit(slow)
        assert begun.wait(DEADLINE_S)
        invalidated = pool.submit(slow.invalidate)
        until(lambda: invalidated.done() or client.wait_graph(), "invalidate waits")
        finish.set()
    assert invalidated.result() and len(cache) == 0


def test_async_invalidate_matches_any_spelling_of_the_call(cluster, cache):
    async def main():
        async with cluster.async_client() as client:

            @client.cache(cache.name).memoize()
            async def draw(a, b=2):
                return uuid.uuid4()

            assert inspect.iscoroutinefunction(draw)
            first = await draw(1)
            assert await draw(b=2, a=1) == first
            assert await draw.invalidate(1, 2) and not await draw.invalidate(1)
            assert await draw(1) != first

    asyncio.run(main())


def test_an_async_cache_runs_only_a_plain_function_in_a_thread(cluster, cache):
    def plain():
        return threading.get_ident()

    async def coroutine():
        return threading.get_ident()

    @functools.wraps(coroutine)
    def wrapper():
        return asyncio.create_task(coroutine())

    def returns_awaitable():
        return coroutine()

    async def main():
        async with cluster.async_client() as client:
            memoize = client.cache(cache.name).memoize()
            return [await memoize(one)() for one in (plain, coroutine, wrapper, returns_awaitable)]

    on_the_loop = [thread == threading.get_ident() for thread in asyncio.run(main())]
    assert on_the_loop == [False, True, True, True]


def test_misuse_is_refused(cache):
    with pytest.raises(TypeError, match="parentheses"):
        cache.memoize(echo)
    with pytest.raises(TypeError, match="key must be a function"):
        cache.memoize(key="a")
    with pytest.raises(TypeError, match="AsyncClient"):
        cache.memoize()(asyncio.sleep)
    with pytest.raises(TypeError, match="AsyncClient"):
        cache.memoize(key=lambda _: 0)(echo)(asyncio.sleep(0))

    def pages():
        yield 1

    with pytest.raises(TypeError, match="return a list"):
        cache.memoize()(pages)
    for key in (asyncio.sleep, pages):
        with pytest.raises(TypeError, match="key must be a plain function"):
            cache.memoize(key=key)
    with pytest.raises(TypeError, match="ids are reused"):
        cache.memoize(key=id)
    with pytest.raises(TypeError, match="the function's parameters"):
        cache.memoize(key=lambda other: other)(echo)(value=1)
    for wrong in (None, "echo", property(echo), classmethod(echo)):
        with pytest.raises(TypeError, match="directly above the def"):
            cache.memoize()(wrong)


@pytest.mark.parametrize("key", [None, lambda: 0])
def test_captured_constants_of_generated_classes_are_told_apart(cache, key):
    def memoized(tenant):
        constant = enum.Enum("Tenant", {"CURRENT": tenant}).CURRENT

        def function():
            return constant.value

        return cache.memoize(key=key)(function)

    assert [memoized(tenant)() for tenant in "ab"] == ["a", "b"]


def test_a_custom_key_covers_defaults_beside_one_of_a_local_class(cache):
    fast = enum.Enum("Mode", "FAST").FAST

    def memoized(tenant):
        def function(tenant=tenant, mode=fast):
            return tenant

        return cache.memoize(key=lambda: 0)(function)

    assert [memoized(tenant)() for tenant in "ab"] == ["a", "b"]


def test_a_result_of_a_local_class_is_cached_in_its_process(cache):
    kind = collections.namedtuple("Point", "x")
    function = cache.memoize(key=lambda _: 0)(echo)
    assert function(kind(1)) == function(kind(2)) and type(function(None)) is kind


if sys.version_info >= (3, 14):

    def test_annotations_may_name_what_is_not_defined(cache):
        class Node:
            @cache.memoize(key=lambda self, n: n)
            def child(self, n: Undefined) -> Node:  # noqa: F821
                return n

        assert Node().child(1) == 1


@pytest.mark.slow
def test_callers_outwait_a_computation_but_not_an_outage():
    """Each caller has its own memoizer, like a process, and so waits for the cluster's lock."""
    began, finish = threading.Event(), threading.Event()

    def slow(number):
        began.set()
        finish.wait(DEADLINE_S)
        return number

    def memoized(client):
        return client.cache("outage").memoize(key=echo)(slow)

    async def in_a_loop(use):
        async with coterie.AsyncClient(cluster.endpoints) as other:
            return await use(memoized(other))

    with new_cluster(3) as cluster, cluster.client() as client, ThreadPoolExecutor(6) as pool:
        killed = {0, 1, 2} - {cluster.leader()}
        try:
            computing = pool.submit(memoized(client), 1)
            assert began.wait(DEADLINE_S)
            uses = [lambda function: function(1), lambda function: function.invalidate(1)]
            calls = [pool.submit(use, memoized(client)) for use in uses]
            calls += [pool.submit(asyncio.run, in_a_loop(use)) for use in uses]
            until(lambda: len(client.locks()[0].waiters) == len(calls), "all to wait")
            assert not wait(calls, timeout=7).done, "the client's timeout is 5 s"

            for node in killed:
                cluster.kill(node)
            calls.append(pool.submit(memoized(client).invalidate, 2))
            for call in calls:
                assert isinstance(call.exception(timeout=15), coterie.Unavailable)
            with pytest.warns(RuntimeWarning, match="returned but not cached"):
                finish.set()
                assert computing.result(DEADLINE_S) == 1
        finally:
            finish.set()
            for node in killed:
                cluster.restart(node)  # or a caller that still waits would block the pool
