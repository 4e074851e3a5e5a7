"""Every duration in the public API may be a timedelta."""

import inspect
from datetime import timedelta

import pytest

import coterie
from coterie.protocols.lock.messages import Inspect

NAMES = {"timeout", "ttl", "session_ttl", "delay", "lock_delay", "visibility", "seconds"}
MINUTE, INSTANT = timedelta(minutes=1), timedelta(milliseconds=1)


def durations(function):
    parameters = inspect.signature(function).parameters.values()
    return [
        p
        for p in parameters
        if p.name in NAMES or str(p.annotation).startswith(("float", "Duration"))
    ]


def public_methods():
    for name in coterie.__all__:
        for attribute, method in inspect.getmembers(getattr(coterie, name), inspect.isfunction):
            if not attribute.startswith("_") and durations(method):
                yield name, attribute, method


def test_every_duration_is_annotated_as_one():
    for name, attribute, method in public_methods():
        assert all("Duration" in p.annotation for p in durations(method)), (name, attribute)


def test_every_duration_may_be_a_timedelta(cluster):
    """The sync methods run the async ones, so this covers both."""
    called = set()

    def call(target, method, *args, duration=MINUTE, **given):
        called.add((type(target).__name__, method))
        function = getattr(target, method)
        return function(*args, **{p.name: duration for p in durations(function)} | given)

    name = "durations"
    with cluster.client(session_ttl=MINUTE, timeout=MINUTE) as c:
        with call(c, "lock", name):
            assert not call(c.lock(name), "acquire", duration=INSTANT)
            assert call(c, "call", "lock", Inspect(name), duration=timedelta(0)).locks[0].holders
        with pytest.raises(ValueError, match="non-negative"):
            c.lock(name).acquire(timeout=timedelta(seconds=-1))
        shared = c.lock(name, shared=True)
        assert call(shared, "acquire") and call(shared, "upgrade")
        shared.release()
        rlock = c.rlock(f"{name}/r")
        assert call(rlock, "acquire") and call(rlock, "acquire") and call(rlock, "upgrade")
        condition = c.condition(c.lock(name))
        assert call(condition, "acquire") and not call(condition, "wait", duration=INSTANT)
        assert not call(condition, "wait_for", bool, duration=INSTANT)
        assert call(c.semaphore(name), "acquire") and call(c.election(name), "campaign")
        assert not call(c.event(name), "wait", duration=INSTANT)
        barrier = call(c, "barrier", name, 1)
        assert barrier.wait() == call(barrier, "wait") == 0
        with c.transaction() as t:
            assert call(t, "lock", f"{name}/a") and call(t, "lock_all", [f"{name}/b"])

        queue = call(c, "queue", name)
        assert call(queue, "reschedule", [call(queue, "put", b"delayed", ttl=2 * MINUTE)]) == 1
        assert call(queue, "schedule", "tick", b"").every == 60
        queue.put_many([b"a", b"b"], ttl=MINUTE, timeout=MINUTE, delay=timedelta(0))
        call(call(queue, "get"), "release", duration=INSTANT)
        call(call(queue, "get"), "retry", duration=INSTANT)
        call(call(queue, "get"), "nack")
        call(call(queue, "get_many", 1)[0], "extend")
        queue.configure(visibility=2 * MINUTE)
        assert queue.stats()["delayed"] == 2 and queue.stats()["settings"]["visibility"] == 120
        with call(queue, "consume", print, retry_delay=MINUTE):
            call(queue, "worker", retry_delay=[INSTANT, MINUTE])(print).stop()
        queue.delete()
        call(c.queue(f"{name}-empty"), "join")

        with c.topic(name).subscribe() as messages:
            c.topic(name).publish(b"news")
            assert call(messages, "get").body == b"news"

        cache = c.cache(name)
        call(cache, "set_many", {"a": b""})
        assert call(cache, "set", "b", b"") and call(cache, "add", "c", b"")
        assert call(cache, "touch", "a") and call(cache, "incr", "d")
        assert call(cache, "replace", "a", b"")
        assert call(cache, "cas", "a", b"new", cache.get_with_meta("a").version)
        assert call(cache, "count", "e") and call(cache, "count_recent", "f", maximum=1)
        assert call(cache, "memoize")(abs)(-1) == 1 and cache.clear() == 7
    assert called == {(n, a) for n, a, _ in public_methods() if not n.startswith("Async")}
