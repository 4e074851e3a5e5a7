"""Clients across forks, pickling, event loops, garbage collection and a replaced cluster."""

import asyncio
import gc
import signal
import threading

import pytest
import zmq

import coterie
from coterie.clients.runtime import forks
from coterie.clients.runtime.context import SharedContext

from support.client_sockets import all_closed, sockets_of
from support.processes import DEADLINE_S, ended, line, until, user_program

pytestmark = pytest.mark.slow

FORK = """
def raises(kind, function):
    try:
        function()
    except kind:
        return True

lock, rlock, semaphore = c.lock(name), c.rlock(name + "/r"), c.semaphore(name, 2)
cache, queue, unused = c.cache(name, near=10), c.queue(name), coterie.Client()
grant = lock.__enter__()
rlock.acquire(), semaphore.acquire()
cache["k"] = b"old"
assert cache["k"] == cache["k"]
queue.put_many([b"parent", b"child"])
message, session, parent = queue.get(), c.session_id, c.name
other = c.queue(name + "/iterated")
other.put(b"")
messages = iter(other)
next(messages).ack()
while not c._thread._direct._sockets.open:
    c.cache(name).get("k")
child = os.fork()
if not child:
    unused.cache(name)["k"] = b"new"
    assert cache["k"] == b"new" and grant.lost and c.name != parent
    assert raises(coterie.LockLost, lock.release) and raises(coterie.StaleLease, message.ack)
    assert not lock.acquire(False) and not rlock.acquire(False)
    with semaphore:
        assert c.session_id != session
    assert raises(coterie.LockLost, semaphore.release)
    assert queue.get().body == b"child"
    queue.task_done()
    other.put(b"")
    next(messages).ack()
    c.lock(name + "/child").acquire()
    sys.exit()
del messages
assert os.waitpid(child, 0)[1] == 0
assert c.lock(name + "/child").acquire(timeout=10) and cache["k"] == b"new"
assert semaphore.acquire(False) and not semaphore.acquire(False)
message.ack(), lock.release(), rlock.release()
"""

POOL = """
import multiprocessing, operator
cache = c.cache(name, near=10, codec="json")
cache["n"] = 0
with c.lock(name), multiprocessing.get_context("spawn").Pool(1) as pool:
    assert pool.map(cache.incr, "nnn", 1) == [1, 2, 3]
    assert not pool.apply(c.lock(name).acquire, (False,))
    [session] = set(pool.map(operator.attrgetter("session_id"), [c, c], 1))
    assert session not in (None, c.session_id)
"""

ASYNC_FORK = """
a = coterie.AsyncClient()
lock = a.lock(name)
asyncio.run(lock.acquire())
if not os.fork():
    sys.exit(asyncio.run(a.lock(name).acquire(False)))
assert os.wait()[1] == 0
asyncio.run(lock.release())
"""


@pytest.mark.parametrize("source", [FORK, ASYNC_FORK, POOL], ids=["fork", "async", "pool"])
def test_a_child_has_its_own_session_and_leaves_the_parents_alone(cluster, name, source):
    source = f"name = {name!r}\n{source}"
    code, _, errors = ended(user_program(cluster.endpoints, source))
    assert code == 0 and "Traceback" not in errors, errors


def test_a_dropped_client_closes_with_its_last_named_object(cluster, name):
    lock = cluster.client().lock(name)
    with lock:
        driver, thread = lock._impl._driver, lock._impl._channel.thread._thread
        sockets = sockets_of(driver)
    with pytest.warns(ResourceWarning, match="was not closed"):
        del lock
    until(
        lambda: all_closed(sockets) and thread not in thread.running,
        "its sockets and thread are gone",
    )


@pytest.mark.parametrize(
    ("kind", "method"),
    [("lock", "acquire"), ("semaphore", "acquire"), ("election", "campaign"), ("event", "set")],
)
def test_a_dropped_client_keeps_what_it_holds(cluster, name, kind, method):
    dropped = cluster.client()
    thread, checked = dropped._thread, threading.Event()
    options = {"durable": False} if kind == "event" else {}  # A durable event needs no holder.
    getattr(getattr(dropped, kind)(name, **options), method)()
    with pytest.warns(ResourceWarning):
        del dropped
        until(lambda: gc.collect() < 0 or thread.driver.closer.dropped, "it is collected")
    thread.attach().call_soon_threadsafe(checked.set)
    assert checked.wait(DEADLINE_S) and not thread.closed
    thread.driver.core.session.lost = True
    thread.driver.closer.drop()
    until(lambda: thread.closed, "it closes once it holds nothing")


@pytest.mark.parametrize("outlives_loop", [False, True])
def test_a_dropped_async_client_closes(cluster, name, outlives_loop):
    async def use():
        client = cluster.async_client()
        async with client.lock(name):
            return sockets_of(client._driver), outlives_loop and client

    with pytest.warns(ResourceWarning):
        sockets = asyncio.run(use())[0]
        gc.collect()
    until(lambda: all_closed(sockets), "its sockets are closed")


def test_clients_share_a_context_until_the_last_is_closed():
    shared = SharedContext()
    context = shared.acquire()
    assert shared.acquire() is context
    shared.release()
    context.socket(zmq.PAIR).close()
    shared.release()
    until(lambda: context.closed, "the context has ended")
    assert shared.acquire() is not context
    shared.release()


def test_an_async_client_reopens_on_each_loop_and_leaks_nothing(cluster, client, name):
    own = cluster.async_client()
    cache, inherited = own.cache(name, near=10), len(forks.inherited)

    @cache.memoize()
    async def double(number):
        return 2 * number

    async def live(number):
        async with own, own.lock(name):
            assert await double(number) == 2 * number
            assert await cache.get("k") == await cache.get("k") == b"%d" % number
            sockets = sockets_of(own._driver)
        with pytest.raises(coterie.CoterieError, match="the client is closed"):
            await double(number)
        return sockets

    for number in range(3):
        client.cache(name)["k"] = b"%d" % number
        assert all_closed(asyncio.run(live(number)))
    assert len(forks.inherited) == inherited


def test_a_call_that_began_before_a_reopening_fails_and_does_not_hang(cluster, name, monkeypatch):
    own = cluster.client()
    post = own._thread._post

    def reopen_first(*step):
        monkeypatch.undo()
        own.close()
        own.__enter__()
        post(*step)

    monkeypatch.setattr(own._thread, "_post", reopen_first)
    with own:
        with pytest.raises(coterie.CoterieError, match="the client is closed"):
            own.lock(name).locked()
        assert not own.lock(name).locked()


def test_the_second_of_two_threads_that_reopen_a_client_leaves_it_open(cluster, name):
    own = cluster.client()
    own.close()
    with own, own.lock(name) as grant:
        own._thread.reopen()  # it had seen the client closed
        assert not grant.lost


def test_a_quiet_client_reconnects_to_all_nodes_on_a_new_loop(cluster, name):
    moving = cluster.async_client()
    driver, lock = moving._driver, moving.lock(name)

    def subscribed():
        subscriptions = driver.core.watch._subscriptions.values()
        return subscriptions and all(one.accepted for one in subscriptions)

    async def hold():
        await lock.acquire()
        assert await driver.until(subscribed, DEADLINE_S)
        return driver._connections.sockets.endpoints

    async def move():
        async with moving:
            await lock.locked()
            return driver._connections.sockets.endpoints

    assert asyncio.run(hold()) == asyncio.run(move())


@pytest.mark.parametrize("block", ["with c, consumer", "with c", "if True"])
def test_ctrl_c_lets_a_running_handler_finish(cluster, client, name, block):
    source = f"""
def handle(message):
    while "join" not in [f.name for f in traceback.extract_stack(sys._current_frames()[main])[:-1]]:
        time.sleep(0.01)
    print("begun", flush=True)
    while not consumer._messages._subscription.ended:
        time.sleep(0.01)
    time.sleep(0.1)
import traceback
main = threading.get_ident()
consumer = c.queue({name!r}).consume(handle)
{block}:
    consumer.join()
"""
    client.queue(name).put(b"")
    process = user_program(cluster.endpoints, source)
    assert line(process) == "begun"
    process.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in ended(process)[2]
    assert client.queue(name).stats()["acked"] == 1
