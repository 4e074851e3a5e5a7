"""Memoization: how long callers wait for each other, and what a caller without its lock stores."""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.clients.cache.attempts import ABSENT, Attempts
from coterie.clients.cache.cache import AsyncCache
from coterie.clients.core.records import Session
from coterie.clients.runtime.clock import now
from coterie.clients.runtime.driver import Driver
from coterie.protocols.mesi import messages as mesi

from support.clusters import new_cluster
from support.fixtures import module_client  # noqa: F401
from support.processes import DEADLINE_S, ended, script, until

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*returned but not cached")]

WAITERS = 4


class Callers:
    """Runs calls in threads or tasks. Each `memoize` has its own flights, like a process."""

    def __init__(self, client, cache, start):
        self.client, self.cache, self.start = client, cache, start

    def memoize(self, function):
        return self.cache.memoize(key=lambda: 0)(function)

    def lock(self):
        [lock] = self.client.locks("coterie.memoize/")
        return lock

    def queue(self, function):
        count = len(self.lock().waiters)
        future = self.start(function)
        until(lambda: len(self.lock().waiters) > count, "the call to wait")
        return future


@pytest.fixture(params=["threads", "tasks"])
def callers(request, cluster, client, name):
    with ThreadPoolExecutor(20) as pool:
        if request.param == "threads":
            yield Callers(client, client.cache(name), pool.submit)
            return
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.set_default_executor(pool)
            running, tasks = pool.submit(loop.run_forever), cluster.async_client()

            def start(function):
                return asyncio.run_coroutine_threadsafe(function(), loop)

            yield Callers(client, tasks.cache(name, near=10, codec="msgpack"), start)
            start(tasks.close).result(DEADLINE_S)
            loop.call_soon_threadsafe(loop.stop)
            running.result(DEADLINE_S)


class Backend:
    """Its first call waits for `finish`. Later ones return only if `together` of them overlap."""

    def __init__(self, outcome, together=1):
        self.begun, self.finish = threading.Event(), threading.Event()
        self._outcome, self._numbers = outcome, itertools.count()
        self._barrier = threading.Barrier(together)

    def __call__(self):
        if number := next(self._numbers):
            self._barrier.wait(DEADLINE_S)
            return number
        self.begun.set()
        assert self.finish.wait(DEADLINE_S)
        return self._outcome()

    def begin(self, callers, function=None):
        future = callers.start(function or callers.memoize(self))
        assert self.begun.wait(DEADLINE_S)
        return future


def results(futures):
    return sorted(future.result(DEADLINE_S) for future in futures)


def fail():
    raise ConnectionError("the backend is down")


@pytest.mark.parametrize("outcome", [object, lambda: "x" * 1_200_000])
def test_processes_wait_for_one_attempt_without_a_result(callers, client, name, outcome):
    backend = Backend(outcome, WAITERS)
    backend.begin(callers)
    waiting = [callers.queue(callers.memoize(backend)) for _ in range(WAITERS)]
    backend.finish.set()
    assert results(waiting) == [1, 2, 3, 4]
    until(lambda: len(client.cache(name)) == 1, "one result and no notice")
    assert results([callers.start(callers.memoize(backend))])[0] <= WAITERS


@pytest.mark.parametrize("failures", [1, 2])
@pytest.mark.parametrize("has_waited", [False, True])
def test_waiters_go_side_by_side_only_after_two_failures(
    callers, client, name, failures, has_waited
):
    """With `has_waited`, the first attempt to fail has itself waited behind an invalidation."""
    rest = Backend(int, WAITERS if failures == 2 else 1)
    rest.finish.set()
    rest()
    first = Backend(int if has_waited else fail)
    steps = iter([first, *[fail] * (failures - 1 + has_waited)])

    def function():
        return next(steps, rest)()

    first.begin(callers, callers.memoize(function))
    if has_waited:
        callers.queue(callers.memoize(function).invalidate)
    failing = [callers.queue(callers.memoize(function)) for _ in range(failures - 1 + has_waited)]
    waiting = [callers.queue(callers.memoize(function)) for _ in range(WAITERS)]
    first.finish.set()
    assert all(isinstance(one.exception(DEADLINE_S), ConnectionError) for one in failing)
    assert results(waiting) == ([1, 2, 3, 4] if failures == 2 else [1] * WAITERS)
    until(lambda: len(client.cache(name)) == 1, "one result and no notice")


@pytest.mark.parametrize("result", [1, (1,)])
def test_a_miss_waits_for_five_round_trips(cluster, name, monkeypatch, result):
    rounds = []

    def submit(driver, call, submit=Driver.submit):
        if call.future is not None and (not rounds or rounds[-1].completed):
            rounds.append(call)
        submit(driver, call)

    async def function(number):
        return result

    async def main():
        async with cluster.async_client() as client:
            await client.cache(name).memoize()(function)(0)
            memoized, counts = client.cache(name).memoize()(function), []
            monkeypatch.setattr(Driver, "submit", submit)
            for number in (1, 2, 2):
                rounds.clear()
                await memoized(number)
                counts.append(len(rounds))
            return counts

    assert asyncio.run(main()) == [5, 5, 1]


def test_a_miss_leaves_no_line_for_its_write_to_invalidate(cluster, name, monkeypatch):
    reads = []

    def submit(driver, call, submit=Driver.submit):
        if isinstance(call.operation, mesi.Read | mesi.Get):
            reads.append(type(call.operation))
        submit(driver, call)

    async def function(number):
        return number

    async def main():
        async with cluster.async_client() as client:
            cache = client.cache(name)
            await cache.get_many(map(str, range(1_000)))  # finds the homes
            monkeypatch.setattr(Driver, "submit", submit)
            await cache.memoize()(function)(0)

    asyncio.run(main())
    assert set(reads) == {mesi.Get}


def test_processes_wait_for_one_result_that_they_cannot_decode(callers, monkeypatch):
    kind = collections.namedtuple("Local", "x")
    backend = Backend(lambda: kind(0), WAITERS)
    backend.begin(callers)
    decode = Attempts._decode

    def in_another_process(*args):
        return ABSENT if type(found := decode(*args)) is kind else found

    monkeypatch.setattr(Attempts, "_decode", in_another_process)
    waiting = [callers.queue(callers.memoize(backend)) for _ in range(WAITERS)]
    backend.finish.set()
    assert results(waiting) == [1, 2, 3, 4]


@pytest.mark.parametrize("elsewhere", [False, True])
def test_a_flight_waits_for_one_attempt_without_a_result(callers, monkeypatch, elsewhere):
    backend, joined = Backend(object, WAITERS), []

    class Flights(dict):
        def setdefault(self, slot, mine):
            joined.append(flight := super().setdefault(slot, mine))
            return flight

    function = callers.memoize(backend)
    monkeypatch.setattr(function.invalidate.__self__, "_flights", Flights())
    backend.begin(callers, None if elsewhere else function)
    joined.clear()
    waiting = [callers.start(function) for _ in range(WAITERS)]
    until(lambda: len(joined) == WAITERS and len(callers.lock().waiters) == elsewhere, "the waits")
    backend.finish.set()
    assert results(waiting) == [1, 2, 3, 4]


@pytest.mark.parametrize(("queue", "expected"), [("icc", [1, 1]), ("icicic", [1, 2, 3])])
def test_callers_behind_invalidations_do_not_take_turns(callers, queue, expected):
    backend, calls = Backend(int, len(set(expected))), []
    backend.begin(callers)
    for step in queue:
        function = callers.memoize(backend)
        if step == "i":
            callers.queue(function.invalidate)
        else:
            calls.append(callers.queue(function))
    backend.finish.set()
    assert results(calls) == expected


def test_callers_do_not_take_turns_at_a_full_cache(name):
    with (
        new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": str(2**20)}) as cluster,
        cluster.client() as client,
        ThreadPoolExecutor(WAITERS + 1) as pool,
    ):
        callers, keys = Callers(client, client.cache(name), pool.submit), itertools.count()
        for size in (100_000, 5_000, 0):
            with pytest.raises(coterie.Full):
                while True:
                    callers.cache[str(next(keys))] = bytes(size)
        backend = Backend(int, WAITERS)
        backend.begin(callers)
        waiting = [callers.queue(callers.memoize(backend)) for _ in range(WAITERS)]
        backend.finish.set()
        assert results(waiting) == [1, 2, 3, 4]


def test_one_waiter_takes_over_a_lost_lock_and_its_result_stays(callers, client):
    backend = Backend(int)
    first = backend.begin(callers)
    waiting = [callers.queue(callers.memoize(backend)) for _ in range(WAITERS)]
    client.force_release(callers.lock().name)
    assert results(waiting) == [1] * WAITERS
    backend.finish.set()
    assert results([first]) == [0]
    assert results([callers.start(callers.memoize(backend))]) == [1]


def test_a_caller_that_cannot_wait_for_the_lock_stores_nothing(client, name):
    cache = client.cache(name)

    @cache.memoize(key=lambda is_inner: 0)
    def recursive(is_inner):
        return "inner" if is_inner else [recursive(True), len(cache)]

    with client.lock(name):
        assert recursive(False) == ["inner", 0]


def before_the_write(monkeypatch, step):
    """Run `step` between the next caller's check of its lock and its write."""
    write = AsyncCache._write

    async def delayed(self, operation, *rest):
        if type(operation) is mesi.Cas:
            monkeypatch.undo()
            step()
        return await write(self, operation, *rest)

    monkeypatch.setattr(AsyncCache, "_write", delayed)


def test_a_caller_without_its_lock_writes_nothing(callers, client, name, monkeypatch):
    backend, written = Backend(int), threading.Event()
    before_the_write(monkeypatch, written.set)
    first = backend.begin(callers)
    client.force_release(callers.lock().name)
    backend.finish.set()
    assert results([first]) == [0] and not written.is_set()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_lock_that_is_taken_during_the_write(callers, client, name, monkeypatch, is_replaced):
    backend = Backend(int)
    other = client.cache(name, codec="msgpack").memoize(key=lambda: 0)(backend)

    def overtake():
        client.force_release(callers.lock().name)
        with ThreadPoolExecutor() as pool:
            pool.submit(other if is_replaced else other.invalidate).result()

    before_the_write(monkeypatch, overtake)
    backend.finish.set()
    assert results([backend.begin(callers)]) == [0]
    assert other() == 1


def test_the_release_finds_a_loss_whose_notification_is_missing(callers, client, name, monkeypatch):
    def take_the_lock():
        monkeypatch.setattr(Session, "revoke", lambda *_: None)
        client.force_release(callers.lock().name)

    before_the_write(monkeypatch, take_the_lock)
    backend = Backend(int)
    backend.finish.set()
    assert results([backend.begin(callers)]) == [0]
    until(lambda: len(client.cache(name)) == 0, "the deletion")


def test_a_write_with_an_unknown_outcome_is_deleted(client, name, monkeypatch):
    async def unconfirmed(*arguments, write=AsyncCache._write):
        assert (await write(*arguments)).done
        raise coterie.Indeterminate("no response")

    monkeypatch.setattr(AsyncCache, "_write", unconfirmed)
    cache = client.cache(name)
    with pytest.warns(RuntimeWarning, match="no response"):
        assert cache.memoize()(abs)(-1) == 1
    until(lambda: len(cache) == 0, "the deletion")


@pytest.mark.parametrize("options", [{}, {"near": 10}, {"durable": False}], ids=str)
def test_the_cluster_refuses_an_expired_write(client, name, options):
    cache = client.cache(name, **options)
    cache._write(mesi.Set(name, "k", b"in time"), mesi.Written, now() + 5)
    with pytest.raises(coterie.Unavailable, match="expired"):
        cache._write(mesi.Set(name, "k", b"late"), mesi.Written, now() - 0.01)
    assert cache["k"] == b"in time"


PAUSED = """
import os, signal, coterie
from coterie.clients.cache.cache import AsyncCache

async def paused(*arguments, write=AsyncCache._write):
    os.kill(os.getpid(), signal.SIGSTOP)
    try:
        await write(*arguments)
    finally:
        os._exit(0)  # so that it cannot delete what it wrote

AsyncCache._write = paused
coterie.Client({}, session_ttl=2).cache({!r}).memoize()(os.getpid)()
"""


def test_a_pause_just_before_the_write_undoes_no_invalidation(cluster, client, name, tmp_path):
    function = client.cache(name).memoize()(os.getpid)
    with script(PAUSED.format(list(cluster.endpoints), name), tmp_path) as program:
        os.waitpid(program.pid, os.WUNTRACED)
        assert not function.invalidate()
        program.send_signal(signal.SIGCONT)
        assert ended(program)[0] == 0
    assert function() == os.getpid()


@dataclasses.dataclass
class Visitor:
    @functools.cached_property
    def user(self):
        return ""


@pytest.mark.parametrize("left_s", [100.0, 1e-7])
def test_a_joining_result_allows_for_the_delay_of_its_write(client, name, monkeypatch, left_s):
    async def ttl(*_):
        return left_s

    def spy(cache, operation, *arguments):
        writes.append(operation)
        return write(cache, operation, *arguments)

    writes, write = [], AsyncCache._write
    monkeypatch.setattr(AsyncCache, "ttl", ttl)
    monkeypatch.setattr(AsyncCache, "_write", spy)
    greet = client.cache(name).memoize(ttl=600)(greeting)
    for user in ("ada", "bob"):
        visitor = Visitor()
        visitor.user = user
        assert greet(visitor) == f"hello {user}"
    if left_s > 1:
        assert 50e6 < writes[-1].ttl_us < 100e6
    else:  # It replaces the entry, which is about to expire.
        assert writes[-1].ttl_us == 600e6 and b"ada" not in writes[-1].value


def greeting(visitor):
    return f"hello {visitor.user}"
