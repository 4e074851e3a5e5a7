"""A slip is refused with the next step."""

import ast
import asyncio
import enum
import functools
import sys
from datetime import datetime
from decimal import Decimal
from unittest import mock

import pytest

import coterie

from support.fixtures import module_client  # noqa: F401

TYPE_ERRORS = {
    # One in place of many
    "await cache.get_many('42')": "single one in a list",
    "await cache.delete_many('42')": "single one in a list",
    "await cache.delete_many(42)": "single one in a list",
    "await c.transaction().lock_all('order/7')": "single one in a list",
    "await queue.put_many(b'')": "single one in a list",
    "await c.queue(name, codec='json').put_many(bytearray(b'ab'))": "single one in a list",
    "await queue.redrive(b'12')": "single one in a list",
    "await queue.ack_many('12')": "single one in a list",
    "await cache.delete_many('4')": "single one in a list",
    # Misread as true
    "await c.semaphore(name).acquire('5s')": "timeout=5",
    "c.lock(name, shared='read')": "True or False",
    "coterie.LocalCluster(keys='admin.keys')": "True or False",
    "await lock.acquire('false')": "True or False",
    "await c.queue(name, codec='json').put({'a': 1}, {'b': 2})": "put_many",
    "await queue.put(b'a', b'b')": "name other arguments",
    "await c.queue(name, codec='json').put('send', {'to': 1})": "one body",
    "c.lock(name, shared='read-write')": "True or False",
    "c.lock(name, shared='false')": "True or False",
    "await c.transaction().lock(name, shared='exclusive')": "True or False",
    "await c.transaction().lock_all([name], shared='0')": "True or False",
    "c.event(name, durable='no')": "True or False",
    "await queue.purge(dead='False')": "True or False",
    "queue.messages(auto_extend='off')": "True or False",
    "await cache.incr('k', create='no')": "True or False",
    "coterie.Fence(name).check(await lock.acquire())": "lock.token",
    # Functions that cannot run
    "queue.consume(None)": "without calling it",
    "queue.consume(lambda: None)": "change its parameters",
    "queue.consume(Codec.loads)": "change its parameters",
    "queue.consume(generator)": "remove its yield",
    "queue.worker(print)": "with parentheses",
    "await c.run(generator)": "remove its yield",
    "await lock.acquire(); lock.on_lost(lambda grant: None)": "change its parameters",
    "await c.condition(lock).wait_for(True)": "without calling it",
    "c.topic(name).subscribe(print)": "iterate",
    "c.queue(name, codec=Codec)": "codec=Codec()",
    "c.cache(name, codec=mock.AsyncMock())": "plain functions",
    # Other types
    "await cache.get_many([Own.KEY])": "must be a string",
    "await cache.incr('k', Own.STEP)": "must be an integer",
    "c.queue(name, max_length='10k')": "write 10000",
    "c.queue(name, dead_retention='1w')": "write 7d",
    "c.condition(name)": "client.lock(name)",
    "c.condition(c.semaphore(name))": "client.lock(name)",
    "c.semaphore(name, 8 / 2)": "int()",
    "c.barrier(name, '3')": "int()",
    "await c.fence(name).check(lock)": "lock.token",
    "await c.run(print, attempts=None)": "give a number",
    "await c.locks(None)": "omit it",
    "c.watch_locks(b'a')": "omit it",
    "await lock.acquire(timeout=None)": "omit the argument",
    "c.queue(name, max_length=1e6)": "int()",
    "c.queue(name, max_deliveries=None)": "give a number",
    "queue.consume(print, concurrency='4')": "int()",
    "await queue.put(b'', delay=datetime.now())": "timedelta",
    "await queue.put(b'', priority='high')": "-128 to 127",
    "await queue.put(b'', headers=[('a', 'b')])": "pass a dict",
    "await queue.get_many(0.5)": "int()",
    "await queue.peek('1')": "int()",
    "await queue.ack_many(['12'])": "that get returned",
    "await cache.get_many([42])": "must be a string",
    "await cache.set_many([('k', b'')])": "pass a dict",
    "await cache.cas('k', b'old', b'new')": "get_with_meta",
    "await cache.incr('k', 0.5)": "int()",
    "coterie.LocalCluster('3')": "int()",
    "coterie.LocalCluster(store=None)": "embedded",
    "coterie.LocalCluster(env={'A': 1})": "str()",
    "cluster.pid('node1')": "node1 is 0",
    "cluster.leader('jobs')": "partition",
}
VALUE_ERRORS = {
    "c.queue(name, dead_retention='3M')": "write 3m or 90d",
    "await queue.configure(dead_retention='1 M')": "write 1m or 30d",
    "await c.semaphore(name, 4).acquire(); await c.semaphore(name, 8).acquire()": "new name",
    "await c.barrier(name, 1).wait(); await c.barrier(name, 2).wait()": "new name",
    "await lock.acquire(5)": "timeout=5",
    "await c.rlock(name).acquire(1.0)": "timeout=5",
    "await c.condition(lock).acquire(5)": "timeout=5",
    "await queue.get(5)": "timeout=5",
    "await queue.put(b'a', 5)": "timeout=5",
    "s = await c.topic(name).subscribe(); await s.get(5)": "timeout=5",
    "await queue.put(b'', delay='1h', ttl='5m')": "add the delay",
    "await queue.put_many([b''], delay=60, ttl=60)": "add the delay",
    "await cache.set('k', b'', ttl='3M')": "write 3m or 90d",
    "await c.barrier(name, 1).wait('1M')": "minutes",
    "await c.semaphore(name).acquire(timeout='1M')": "minutes",
    "await c.transaction().lock_all([name], timeout='1M')": "minutes",
    "await c.election(name).campaign(timeout='1M')": "minutes",
}
NEED_THE_ASYNC_CLIENT = [
    "await queue.consume(coroutine).stop()",
    "await queue.worker()(functools.partial(coroutine, 1)).stop()",
    "await queue.consume(AsyncCallable()).stop()",
    "await lock.acquire(); lock.on_lost(coroutine)",
    "await c.run(coroutine)",
    "assert await c.condition(lock).wait_for(coroutine, 0) is False",
    "assert await c.condition(lock).wait_for(lambda: coroutine(), 0) is False",
]
STILL_WORK = [
    "await cache.set('k', b'', ttl='1H30M'); assert 5_000 < await cache.ttl('k') <= 5_400",
    "assert await queue.peek(1e6) == await queue.dead_letters(float('inf')) == []",
    "assert await lock.acquire(1) and not await lock.acquire(0)",
    "assert c.lock(name, shared='1').mode == c.lock(name, shared=1).mode == 'shared'",
    "await cache.set('k', b'', ttl=Decimal(60)); assert await cache.get_many({'k': 0})",
    "assert await cache.delete_many(key for key in 'ab') == 0",
    "await queue.put(b'', delay=None, priority=None, ttl=60)",
    "await c.run(functools.wraps(Codec.loads)(lambda transaction: None))",
    "await c.run(functools.wraps(coroutine)(lambda transaction: None))",
    "await c.run(mock.Mock()); await c.run(str); await c.run([].append)",
    "await c.cache(name, codec=StaticCodec).set('k', b'')",
    "await queue.put(b''); await queue.ack_many([Wrapper(await queue.get())])",
    "both = c.condition(Wrapper(lock)); await both.acquire(); await both.notify()",
]


class Own(enum.Enum):
    KEY = "k"
    STEP = 2


class Wrapper:
    def __init__(self, wrapped):
        self.wrapped = wrapped

    def __getattr__(self, name):
        return getattr(self.wrapped, name)


class Codec:
    def dumps(self, value):
        return value

    def loads(self, data):
        return data


class StaticCodec:
    dumps = loads = staticmethod(lambda value: value)


class AsyncCallable:
    async def __call__(self, message):
        pass


async def coroutine(*_):
    return False


def generator(_):
    yield


@pytest.fixture
def run(cluster, client, name):
    """Run a line with the async client, or without its awaits with the sync one."""

    def scope(c):
        objects = {"lock": c.lock(name), "queue": c.queue(name), "cache": c.cache(name)}
        modules = {"datetime": datetime, "Decimal": Decimal, "functools": functools, "mock": mock}
        return {**globals(), **modules, **objects, "c": c, "cluster": cluster, "name": name}

    async def run_async(line):
        async with cluster.async_client() as c:
            code = compile(line, line, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            if result := eval(code, scope(c)):  # noqa: S307
                await result

    def run(api, line):
        if api == "async":
            asyncio.run(run_async(line))
        else:
            exec(compile(line.replace("await ", ""), line, "exec"), scope(client))  # noqa: S102

    return run


@pytest.mark.slow
@pytest.mark.parametrize("api", ["sync", "async"])
@pytest.mark.parametrize("line", TYPE_ERRORS | VALUE_ERRORS)
def test_a_slip_is_refused_with_the_next_step(run, api, line):
    with pytest.raises(TypeError if line in TYPE_ERRORS else ValueError) as raised:
        run(api, line)
    assert (TYPE_ERRORS | VALUE_ERRORS)[line] in str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize("line", NEED_THE_ASYNC_CLIENT)
def test_only_the_async_client_takes_a_coroutine_function(run, line):
    run("async", line)
    with pytest.raises(TypeError, match="use AsyncClient"):
        run("sync", line)


@pytest.mark.slow
@pytest.mark.parametrize("api", ["sync", "async"])
@pytest.mark.parametrize("line", STILL_WORK)
def test_an_unusual_argument_that_works_is_accepted(run, api, line):
    run(api, line)


def test_a_consumer_needs_a_loop_and_an_open_client(cluster, run, name):
    with pytest.raises(RuntimeError, match="start it in a coroutine"):
        cluster.async_client().queue(name).consume(print)
    with pytest.raises(coterie.CoterieError, match="closed"):
        run("async", "await c.close(); await queue.consume(print).join()")
    with cluster.client() as closed:
        queue = closed.queue(name)
    with pytest.raises(coterie.CoterieError, match="closed"):
        queue.consume(print)


@pytest.mark.parametrize("method", ["get_many", "delete_many"])
def test_the_cache_adapters_do_not_confuse_one_key_and_many(cluster, method):
    django = pytest.importorskip("coterie.clients.contrib.django")
    flask = pytest.importorskip("coterie.clients.contrib.flask")
    with pytest.raises(TypeError, match="in a list"):
        getattr(django.CoterieCache(cluster.endpoints, {}), method)("42")
    with pytest.raises(TypeError, match=r"\*keys"):
        getattr(flask.CoterieCache(cluster.endpoints), method)(["4", "2"])


def test_a_partial_with_a_wrong_keyword_is_refused(client, name):
    with pytest.raises(TypeError, match="change its parameters"):
        client.queue(name).consume(functools.partial(lambda message: None, wrong=1))


if sys.version_info >= (3, 14):

    def test_a_callbacks_annotations_may_name_what_is_not_defined(client):
        def function(transaction: Undefined):  # noqa: F821
            return 1

        assert client.run(function) == 1
