"""Calls that the calling thread sends itself, and their handover to the loop."""

import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

import coterie
from coterie.bus.direct_sockets import DirectSockets
from coterie.clients.core.cache.plugin import CacheClientPlugin
from coterie.clients.core.records import Call
from coterie.clients.core.sending.outbox import UNRESERVED
from coterie.clients.errors import result_of
from coterie.clients.runtime import direct
from coterie.clients.runtime.sync_api import blocking
from coterie.protocols.coordination.messages import CheckFence

from support.client_sockets import all_closed, sockets_of
from support.processes import DEADLINE_S, until


def settle(client):
    """Wait until the loop has nothing to do, so that the next call is likely to be direct."""
    thread = client._thread
    pending = (thread._inbox, thread._loop._ready, client._driver.core.session.open)
    until(lambda: thread._direct.selector.sleep and not any(pending), "the loop is idle")


@pytest.fixture
def client(current_cluster, name, monkeypatch):
    for setting, value in (("WARM_UP", 0), ("PAUSE", 0), ("PATIENCE_MS", 10_000)):
        monkeypatch.setattr(direct, setting, value)
    with current_cluster.client() as client:
        with client.lock(name):
            client.queue(name).put(b"")
            client.queue(name).get().ack()
        cache = client.cache(name)
        until(
            lambda: cache.get("k") or client._driver.plugin(CacheClientPlugin)._reads.homes.settled,
            "homes",
        )
        settle(client)
        yield client
        sockets = [*sockets_of(client._driver), *client._thread._direct._sockets.open.values()]
    until(lambda: all_closed(sockets), "all sockets are closed")


@pytest.fixture
def intercept(client, monkeypatch):
    """Repeat `use` until it makes a direct call, whose response passes through `hook`."""

    def run(use, hook):
        hooks, receive = [hook], DirectSockets.receive

        def intercepted(sockets, *args):
            frame = receive(sockets, *args)
            return hooks.pop()(frame) if hooks else frame

        with monkeypatch.context() as patch:
            patch.setattr(DirectSockets, "receive", intercepted)
            until(lambda: (settle(client), use()) and not hooks, "a direct call")

    return run


def test_a_write_in_flight_is_not_repeated_by_a_reopened_client(client, name, intercept):
    cache, keys = client.cache(name), []

    def increment():
        keys.append(str(len(keys)))
        return cache.incr(keys[-1])

    def reopen(frame):
        client.close()
        client.__enter__()
        assert cache[keys[-1]] == b"1"
        return b""  # as if the response were late

    with pytest.raises(coterie.CoterieError, match="the client is closed"):
        intercept(increment, reopen)
    assert cache[keys[-1]] == b"1"


@pytest.mark.parametrize("kind", ["get", "put", "ack", "incr", "lock"])
def test_closing_during_a_write_leaves_nothing_held(client, name, intercept, kind, monkeypatch):
    monkeypatch.setattr(direct, "LEAVE_S", DEADLINE_S)
    queue, thread, numbers = client.queue(name), client._thread, count()
    queue.put_many([b""] * 20)
    held = queue.get_many(20)
    uses = {
        "get": lambda: held.append(queue.get()),
        "put": lambda: queue.put(b""),
        "ack": lambda: held.pop().ack(),
        "incr": lambda: client.cache(name).incr("n"),
        "lock": lambda: client.lock(f"{name}/{next(numbers)}").acquire(),
    }

    def use():
        thread._direct._skip = 1
        queue.put(b"")
        settle(client)
        uses[kind]()

    def close(frame):
        sleep = thread._direct.selector.sleep
        thread.stop()
        until(lambda: thread._direct.selector.sleep is not sleep, "the loop begins to close")
        return b""

    core = client._driver.core
    with pytest.raises(coterie.CoterieError, match="the client is closed"):
        intercept(use, close)
    client.close()
    client.__enter__()
    assert queue.stats()["leased"] == len(held) and not client.locks(name)
    assert core.closed and not core._aborted


def test_a_lone_caller_does_not_wake_the_loop(client, name, monkeypatch):
    cache, queue, posted, post = client.cache(name), client.queue(name), [], client._thread._post
    monkeypatch.setattr(client._thread, "_post", lambda *step: (posted.append(step), post(*step)))

    def is_direct():
        queue.put(b"")
        message = queue.get()
        settle(client)
        posted.clear()
        with client.lock(name), message:
            cache["a"] = queue.put(b"").encode()
            assert cache.get_many(list("abcdefgh")) == {"a": cache["a"]}
        return not posted

    until(is_direct, "a round that meets no keepalive")


def test_a_write_whose_response_is_lost_is_applied_once(client, name, intercept):
    cache, queue, sums, ids = client.cache(name), client.queue(name), [], []

    def overtake(frame):  # as a signal handler might, with a higher sequence number
        sums.append(cache.incr("n"))
        with client.lock(name + "/other"):
            return b""

    def lock():
        with client.lock(name, timeout=DEADLINE_S):
            pass

    intercept(lambda: sums.append(cache.incr("n")), overtake)
    intercept(lock, overtake)
    assert sorted(sums) == list(range(1, int(cache["n"]) + 1)) and not client.locks(name)
    intercept(lambda: ids.append(queue.put(b"")), lambda _: b"")
    assert [message.id for message in queue.peek(100)] == ids
    queue.put_many([b""] * 20)
    messages = queue.get_many(20)
    intercept(lambda: messages.pop().ack(), lambda _: b"")
    intercept(lambda: cache["n"], lambda _: b"")


def test_only_repeated_timeouts_pause_direct_calls_for_long(client, name, intercept, monkeypatch):
    path, cache = client._thread._direct, client.cache(name)
    monkeypatch.setattr(direct, "PAUSE", 8)
    for responses, pause in (0, 0), (2, 0), (0, 2), (0, 6), (0, 8), (8, 0):
        for _ in range(responses):
            intercept(lambda: cache.incr("n"), lambda frame: frame)
        intercept(lambda: cache.incr("n"), lambda _: b"")
        assert path._skip == pause


def test_writes_resent_while_still_in_flight_are_applied_once(client, name, monkeypatch):
    monkeypatch.setattr(direct, "PATIENCE_MS", 1)
    for number in range(1, 21):
        with client.lock(name, timeout=DEADLINE_S):
            assert client.cache(name).incr("n") == number
            client.queue(name).put(b"")
    assert client.queue(name).qsize() == 20


def test_refusals_are_handled_by_the_core(client, cluster, name):
    queue = client.queue(name)
    queue.configure(max_length=1)
    queue.put(b"")
    with pytest.raises(coterie.Full):
        queue.put(b"")
    message = queue.get()
    queue.delete()
    with pytest.raises(coterie.StaleLease):
        message.ack()
    assert queue.put(b"")
    with pytest.raises(coterie.CoterieError, match="cannot be sent"):
        client.cache(name).cas("k", b"", 2**70)
    with cluster.client() as other, other.lock(name):
        assert not client.lock(name).acquire(False)
        assert not client.lock(name).acquire(timeout=0.01)
    until(lambda: not client.locks(name), "the wait is withdrawn")


def test_an_argument_that_refers_to_itself_is_refused_at_once(client, name):
    circle = []
    circle.append(circle)

    async def request(impl):  # The public methods would refuse its type first.
        return await impl._channel.request(Call("coordination", CheckFence(name, circle)))

    with pytest.raises(coterie.CoterieError, match="refers to itself"):
        result_of(blocking(request)(client))


def test_an_object_in_place_of_its_number_is_named(client, name):
    with client.lock(name) as grant:
        for fence in (client.fence(name), coterie.Fence(name)):
            with pytest.raises(TypeError, match=r"check\(grant\.token\)"):
                fence.check(grant)
    queue = client.queue(name)
    queue.put(b"")
    with pytest.raises(TypeError, match=r"pass message\.id"):
        queue.redrive(queue.peek())


def test_a_grant_is_still_pushed_to_the_loop(client, cluster, name, intercept):
    session = client._driver.core.session
    with cluster.client() as other:
        other._thread._direct.close()
        held = other.lock(name)
        held.acquire()

        def release(frame):
            held.release()
            until(lambda: session.early, "the notification, before the loop knows of the wait")
            return frame

        lock = client.lock(name)
        intercept(lambda: lock.acquire(timeout=0.5), release)
        lock.release()


@pytest.mark.slow
def test_threads_share_sequence_numbers_with_the_loop(client, name):
    def work(number):
        with client.lock(f"{name}/{number % 2}"):
            return client.cache(name).incr("n")

    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(work, range(90))) == list(range(1, 91))


@pytest.mark.slow
def test_a_direct_call_survives_the_loss_of_its_leader(whole, client, name, monkeypatch):
    monkeypatch.setattr(direct, "PATIENCE_MS", 50)
    whole.pause(whole.leader())
    with client.lock(name, timeout=DEADLINE_S):
        assert [client.cache(name).incr(key) for key in "abcdef"] == [1] * 6
    assert not client.locks(name)


@pytest.mark.slow
def test_an_interrupt_at_any_point_leaves_nothing_held(client, name):
    lock, path, struck = client.lock(name), client._thread._direct, set()

    def strike(frame, event, _):
        nonlocal left
        code = frame.f_code
        ours = "/clients/" in code.co_filename or "direct_sockets" in code.co_filename
        if ours and (event == "c_return" or (event == "call" and code.co_name != "call")):
            left -= 1
            if not left:
                struck.add(code.co_qualname)
                raise KeyboardInterrupt

    for moment in count(1):
        settle(client)
        left = moment
        try:
            sys.setprofile(strike)
            with lock:
                client.cache(name).get("k")
        except KeyboardInterrupt:
            pass
        finally:
            sys.setprofile(None)
        until(lambda: not client.locks(name), f"the release at moment {moment}")
        assert not lock._impl._held and not path._user and path.unfinished is None
        assert client._driver.core.direct.outbox.reserved == UNRESERVED
        if left > 0:
            break
    assert "DirectSockets.receive" in struck
