"""A signal arrives, or another thread runs, at each step of the sync client's runtime."""

import copy
import inspect
import itertools
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from functools import partial
from unittest import mock

import pytest

import coterie
from coterie.bus.direct_sockets import DirectSockets
from coterie.clients.contrib._shared.migration.lock_expiry import LockExpiry
from coterie.clients.contrib._shared.redis_lock import RedisStyleLock
from coterie.clients.core.records import Call
from coterie.clients.core.sending.outbox import UNRESERVED
from coterie.clients.runtime import direct
from coterie.protocols.lock.messages import Inspect

from support.client_sockets import all_closed, sockets_of
from support.clusters import new_cluster
from support.processes import DEADLINE_S, until
from support.switches import SIGNALS, ctrl_c, default_sigint, interrupt

pytestmark = [  # Ctrl-C also arrives before a coroutine starts, and in finalizers.
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

SHARED = ("/loop_thread.py", "/threads.py", "/driver.py", "/direct.py", "/outbox.py")

BLOCKED_S = 0.005
"""A suspended thread resumes after this time, because the other one may be waiting for it."""


@pytest.fixture(scope="module")
def cluster():
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def pool():
    pool = ThreadPoolExecutor(2)
    yield pool
    pool.shutdown(wait=False)


@pytest.fixture(params=["loop", "direct", "lost response"])
def route(request, monkeypatch):
    """Make each call take one route, if it can."""
    monkeypatch.setattr(direct, "WARM_UP", 10**9 if request.param == "loop" else 0)
    monkeypatch.setattr(direct, "PAUSE", 0)
    if request.param == "lost response":  # the request races with the loop's copy
        monkeypatch.setattr(DirectSockets, "receive", lambda *_: b"")


def each_step(run):
    """Call `run(step)` until it has ended early three times, since its path can vary."""
    step = 0
    while any(run(step) for _ in range(3)):
        step += 1
    assert step > 10


def settle(client):
    """Wait until the loop sleeps with nothing left over."""
    thread = client._thread
    path = thread._direct
    core = client._driver.core
    deadline = time.monotonic() + DEADLINE_S
    while thread._inbox or thread._loop._ready or core.session.open or not path.selector.sleep:
        assert time.monotonic() < deadline, "the loop has work left"
        time.sleep(0.0001)
    until(lambda: not path._user and path.unfinished is None, "the direct path is free")
    assert core.direct.outbox.reserved == UNRESERVED


def hold(lock):
    with lock:
        pass


def check_ctrl_c(client, lock, is_free):
    def run(step):
        hold(lock)  # reconnects, which would shift the steps
        settle(client)
        arrived = ctrl_c(partial(hold, lock), step)
        settle(client)
        until(is_free, f"the release after step {step}")
        return arrived

    each_step(run)


@pytest.mark.slow
def test_ctrl_c_leaves_no_lock_held(route, client, name):
    lock = client.lock(name)
    check_ctrl_c(client, lock, lambda: not lock._impl._held and not lock.locked())


@pytest.mark.slow
def test_ctrl_c_leaves_no_permit_held(client, name):
    semaphore = client.bounded_semaphore(name)
    check_ctrl_c(client, semaphore, lambda: not semaphore.locked())


@pytest.mark.slow
def test_ctrl_c_keeps_the_depth_of_an_rlock(client, name):
    lock = client.rlock(name)
    with lock as grant, lock:
        check_ctrl_c(client, lock, lambda: grant._holder.depth == 2)


HOLDERS = {
    "lock": lambda client, name: client.lock(name),
    "rlock": lambda client, name: client.rlock(name),
    "condition": lambda client, name: client.condition(client.lock(name)),
    "semaphore": lambda client, name: client.semaphore(name),
    "redis": lambda client, name: RedisStyleLock(
        client, LockExpiry(client.cache("locks"), name), 600, True, None, True
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", HOLDERS)
def test_ctrl_c_in_the_last_statement_skips_no_release(client, name, kind):
    lock = HOLDERS[kind](client, name)
    with default_sigint(), pytest.raises(KeyboardInterrupt), lock:
        SIGNALS[signal.SIGINT]
    until(lambda: not lock.locked(), "the release by `with`")
    lock.acquire()
    with default_sigint(), pytest.raises(KeyboardInterrupt):
        try:
            SIGNALS[signal.SIGINT]
        finally:
            lock.release()
    until(lambda: not lock.locked(), "the release by `finally`")


def test_ctrl_c_in_the_last_statement_ends_any_other_block(cluster, client, name):
    queue = client.queue(name, visibility=3600)
    queue.put(b"")
    transaction, election, other = client.transaction(), client.election(name), cluster.client()
    consumer = client.queue(name + "/idle").consume(print)
    transaction.lock(name)
    other.lock(name + "/other").acquire()
    for block in (transaction, election, queue.get(), consumer, other):
        with default_sigint(), pytest.raises(KeyboardInterrupt), block:
            SIGNALS[signal.SIGINT]
    consumer.join()
    until(lambda: not client.locks(name) and not election.leader(), "nothing is held")
    until(lambda: queue.stats()["acked"] == 1, "the message of the finished block is acked")


def test_a_guarded_method_acts_like_any_other(client, name):
    class Subclass(coterie.Lock):
        unlock = coterie.Lock.release

    lock = Subclass(client.lock(name)._impl)
    with ExitStack() as stack:
        stack.enter_context(lock)
        for method in (lock.release, lock.__exit__):  # looking at it releases nothing
            inspect.getmembers(method)
            inspect.getmembers(method.__call__)
            assert inspect.ismethod(method) and method.__self__ is lock
        mock.create_autospec(lock).release()
        with mock.patch.object(lock, "release"):
            lock.release()
        with pytest.raises(TypeError):
            lock.release(1)
        assert lock.locked()
    for release in (lock.unlock, partial(Subclass.release, lock)):
        assert lock.acquire(timeout=DEADLINE_S) and release() is None
    assert lock.release == lock.release and len({lock.release, lock.release}) == 1
    assert "Release the lock" in lock.release.__doc__ and "release" in repr(lock.release)
    assert list(inspect.signature(client.semaphore(name).release).parameters) == ["n"]
    assert copy.copy(lock.release).__self__ is lock


@pytest.mark.slow
def test_ctrl_c_leaves_no_redis_style_lock_held(client, name):
    lock = RedisStyleLock(client, LockExpiry(client.cache("locks"), name), None, True, None, True)
    check_ctrl_c(client, lock, lambda: not lock.locked())


@pytest.mark.slow
def test_ctrl_c_leaves_no_message_leased(route, client, name):
    queue = client.queue(name)
    queue.configure(visibility=3600)

    def consume():
        try:
            with queue.get():
                pass
        except KeyboardInterrupt as error:
            # 3.14 can raise here between a C call of `__enter__` and the block, and then skips
            # `__exit__`. It does so for threading.Lock too.
            if sys.version_info[:2] == (3, 14) and not error.__traceback__.tb_next:
                with suppress(ValueError):
                    queue.task_done()

    def run(step):
        if queue.empty():
            queue.put(b"")
        arrived = ctrl_c(consume, step)
        until(lambda: not queue.stats()["leased"], f"the settlement after step {step}")
        return arrived

    each_step(run)


@pytest.mark.slow
def test_close_can_be_repeated_after_ctrl_c(cluster, watcher, name):
    def run(step):
        client = cluster.client(session_ttl=600)
        client.lock(name).acquire()
        arrived = ctrl_c(client.close, step)
        client.close()
        until(lambda: not watcher.locks(name), f"the end of the session after step {step}")
        return arrived

    each_step(run)


def test_ctrl_c_while_waking_the_loop_strands_no_other_thread(client, name, pool, monkeypatch):
    cache = client.cache(name)
    others = []

    def wake(*_):
        monkeypatch.undo()
        posted = len(client._thread._inbox)
        others.append(pool.submit(cache.incr, "n"))
        until(lambda: len(client._thread._inbox) > posted, "the other call")
        wait(others, BLOCKED_S)
        raise KeyboardInterrupt

    monkeypatch.setattr(client._thread.attach(), "call_soon_threadsafe", wake)
    with pytest.raises(KeyboardInterrupt):
        client._channel.submit_soon(Call("lock", Inspect(name)))
    assert others[0].result(DEADLINE_S) == 1


def switch(pool, first, second, step):
    """Suspend `first` at a step, and run `second` on another thread. Both must end."""
    started = []

    def start():
        started.append(pool.submit(second))
        wait(started, BLOCKED_S)

    reached = pool.submit(interrupt, first, start, step, SHARED).result(DEADLINE_S)
    for future in started:
        future.result(DEADLINE_S)
    return reached


@pytest.mark.slow
@pytest.mark.parametrize("group", ["control", "partition"])
def test_a_write_overtaken_at_any_step_is_applied_once(route, client, name, pool, group):
    sums = []
    lock = client.lock(name, shared=True)
    cache = client.cache(name)

    def write():
        sums.append(lock.acquire() if group == "control" else cache.incr("n"))

    def run(step):
        settle(client)
        reached = switch(pool, write, write, step)
        if group == "control":
            while sums:
                assert sums.pop()
                lock.release()
            assert not lock.locked()
        else:
            assert sorted(sums) == list(range(1, len(sums) + 1))
        return reached

    hold(lock)
    each_step(run)


@pytest.mark.slow
def test_a_call_made_at_any_step_of_the_loop_is_applied_once(route, client, name, pool):
    cache = client.cache(name)
    loop = client._thread.attach()
    total = itertools.count(1)
    write = partial(pool.submit, cache.incr, "n")

    def run(step):
        calls = []
        sums = []
        tracing = threading.Event()
        traced = threading.Event()

        def call():
            calls.append(write())
            wait(calls, BLOCKED_S)

        def turns():
            tracing.set()
            while not sums:
                loop._run_once()

        def trace_turns():
            del loop._run_once
            interrupt(turns, call, step, SHARED)
            traced.set()

        settle(client)
        loop.call_soon_threadsafe(setattr, loop, "_run_once", trace_turns)
        assert tracing.wait(DEADLINE_S)
        client._thread._direct._skip += 1  # gives the loop a write to handle
        loop.call_soon_threadsafe(sums.append, write().result(DEADLINE_S))
        assert traced.wait(DEADLINE_S)
        sums += [call.result(DEADLINE_S) for call in calls]
        assert sorted(sums) == [next(total) for _ in sums]
        return bool(calls)

    hold(client.lock(name))
    each_step(run)


@pytest.mark.slow
def test_two_first_calls_share_one_loop(cluster, name, pool):
    def run(step):
        with cluster.client() as client:
            loops = []

            def call():
                loops.append(client._thread.attach())
                assert not client.lock(name).locked()

            reached = switch(pool, call, call, step)
            assert set(loops) == {client._thread._loop}
        return reached

    each_step(run)


def check_close(cluster, name, pool, kind, order, started=True):
    def run(step):
        client = cluster.client(session_ttl=600)
        lock = getattr(client, kind)(name)
        sockets = []
        if started:
            hold(lock)
            settle(client)
            sockets = [*sockets_of(client._driver), *client._thread._direct._sockets.open.values()]

        def acquire():
            try:
                lock.acquire()
            except coterie.CoterieError as error:
                assert "closed" in str(error)

        reached = switch(pool, *order([acquire, client.close]), step)
        client.close()
        until(lambda: not watched.locked(), f"the release after step {step}")
        assert all_closed(sockets) and not client._thread._direct._sockets.open
        assert client._driver.context is None
        return reached

    with cluster.client() as watcher:
        watched = getattr(watcher, kind)(name)
        each_step(run)


@pytest.mark.slow
@pytest.mark.parametrize("order", [list, reversed])
def test_close_racing_with_a_call_leaves_nothing(route, cluster, name, pool, order):
    check_close(cluster, name, pool, "lock", order)


@pytest.mark.slow
@pytest.mark.parametrize("order", [list, reversed])
@pytest.mark.parametrize("started", [False, True])
def test_close_racing_with_a_job_leaves_nothing(cluster, name, pool, order, started):
    check_close(cluster, name, pool, "semaphore", order, started)
