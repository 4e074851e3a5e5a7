"""The exception of a signal handler reaches the caller, whatever its class and moment."""

import gc
import itertools
import json
import signal
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from coterie.bus.signals import is_from_signal
from coterie.clients.contrib._shared.migration.lock_expiry import LockExpiry
from coterie.clients.contrib._shared.redis_lock import RedisStyleLock
from coterie.clients.contrib.celery.broker.delivery import Wakeup
from coterie.clients.runtime import direct

from support.clusters import new_cluster
from support.processes import until
from support.switches import SIGNALS, run_traced

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


class Deadline(TimeoutError, RuntimeError):
    """Has the base classes that applications give to a deadline."""


def expire(*_):
    raise Deadline


@pytest.fixture(scope="module")
def cluster():
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def restore_handler():
    before = signal.getsignal(signal.SIGUSR1)
    gc.disable()  # the finalizers of unrelated garbage would drop the exception
    yield
    gc.enable()
    signal.signal(signal.SIGUSR1, before)


def assert_no_deadline_is_lost(function, check=lambda: None):
    """Interrupt `function` once at each line that it runs."""
    raised, tried, lost = [], set(), set()

    def handler(number, frame):
        raised.append(Deadline())
        raise raised[-1]

    def trace(frame, event, argument):
        place = frame.f_code, frame.f_lineno, frame.f_back.f_code
        if event == "line" and place not in tried:
            tried.add(place)
            sys.settrace(None)
            SIGNALS[signal.SIGUSR1]
        return trace

    signal.signal(signal.SIGUSR1, handler)
    for step in itertools.count():
        function()  # reconnects
        try:
            run_traced(function, trace)
        except Deadline:
            check()
            continue
        if len(raised) == step:
            break
        lost.add("".join(traceback.format_tb(raised[-1].__traceback__, 2)))
    assert raised
    assert not lost, "\n".join(lost)


def hold(lock):
    with lock as held:
        return isinstance(held, RedisStyleLock) and held.owned()


@pytest.fixture(params=["loop", "direct"])
def route(request, monkeypatch):
    monkeypatch.setattr(direct, "WARM_UP", 10**9 if request.param == "loop" else 0)
    monkeypatch.setattr(direct, "PAUSE", 0)


@pytest.mark.slow
def test_a_read_loses_no_deadline(route, client, name):
    assert_no_deadline_is_lost(partial(client.cache(name).get, "k"))


@pytest.mark.slow
def test_a_reconnect_loses_no_deadline(client, name, monkeypatch):
    monkeypatch.setattr(direct, "PAUSE", 0)
    cache = client.cache(name)
    until(lambda: cache.get("k") or client._thread._direct._sockets.open, "a direct connection")
    path = client._thread._direct
    assert_no_deadline_is_lost(lambda: (path._pause(), cache.get("k")))


LOCKS = {
    "lock": lambda client, name: client.lock(name, timeout=30),
    "rlock": lambda client, name: client.rlock(name),
    "semaphore": lambda client, name: client.semaphore(name),
    "redis": lambda client, name: RedisStyleLock(
        client, LockExpiry(client.cache("locks"), name), None, True, 30, True
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", LOCKS)
def test_a_block_loses_no_deadline_and_leaves_nothing_held(route, client, name, kind):
    lock = LOCKS[kind](client, name)
    is_free = partial(until, lambda: not lock.locked(), "the release")
    assert_no_deadline_is_lost(partial(hold, lock), is_free)


def square(number):
    return [number * number]


@pytest.mark.slow
@pytest.mark.parametrize("call", ["setdefault", "message", "peek", "publish", "hit", "miss"])
def test_other_calls_lose_no_deadline(client, name, call):
    codec = SimpleNamespace(dumps=lambda value: json.dumps(value).encode(), loads=json.loads)
    cache, queue = client.cache(name, codec=codec), client.queue(name, codec=codec)
    memoized, numbers = cache.memoize()(square), itertools.count()
    queue.put(1)
    calls = {
        "setdefault": lambda: cache.setdefault("k", 1),
        "message": lambda: (queue.put(1), hold(queue.get())),
        "peek": lambda: queue.peek(1),
        "publish": lambda: client.topic(name).publish(b""),
        "hit": lambda: memoized(0),
        "miss": lambda: memoized(next(numbers)),
    }
    assert_no_deadline_is_lost(calls[call])


def test_a_deadline_is_not_passed_to_the_waiters_of_a_memoized_call(client, name):
    waiters, is_waiting = [], threading.Event()

    def trace(frame, event, argument):
        if frame.f_code.co_name == "wait" and frame.f_back.f_code.co_name == "_miss":
            is_waiting.set()

    @client.cache(name).memoize(key=lambda: 0)
    def compute():
        if not waiters:
            waiters.append(pool.submit(run_traced, compute, trace))
            until(is_waiting.is_set, "the second caller waits")
            signal.raise_signal(signal.SIGUSR1)

    signal.signal(signal.SIGUSR1, expire)
    with ThreadPoolExecutor() as pool, pytest.raises(Deadline):
        compute()
    assert waiters[0].exception() is None


def test_kombus_wait_loses_no_deadline():
    with closing(Wakeup()) as wakeup:
        assert_no_deadline_is_lost(lambda: (wakeup.set(), wakeup.wait(None)))


class OneShot:
    def __call__(self, number, frame):
        signal.signal(number, signal.SIG_IGN)
        expire()


@pytest.mark.parametrize("handler", [expire, partial(expire, "job"), OneShot()])
def test_a_handler_is_told_from_a_plain_call(handler):
    signal.signal(signal.SIGUSR1, handler)
    with pytest.raises(Deadline) as signalled:
        signal.raise_signal(signal.SIGUSR1)
    with pytest.raises(Deadline) as called:
        handler(signal.SIGUSR1, None)
    assert is_from_signal(signalled.value)
    assert not is_from_signal(called.value)
