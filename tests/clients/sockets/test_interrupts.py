"""Interrupts strike wherever CPython looks for signals, and nothing is given away or kept.

CPython runs a signal's handler at the start of a function and after a call of a C function.
`test_switches.py` lets the interpreter choose, with real signals.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

import coterie
from coterie.clients.runtime import loop_thread

from support.processes import DEADLINE_S, until

pytestmark = pytest.mark.slow


def moments(use: Callable[[], None]) -> Iterator[int]:
    """Call `use` again and again, interrupted one moment later each time, until it is not."""
    moment = left = 0

    def strike(frame: FrameType, event: str, argument: object) -> None:
        nonlocal left
        code = frame.f_code
        if event not in ("call", "c_return") or "/clients/" not in code.co_filename:
            return
        left -= 1
        if left == 0:
            sys.setprofile(None)
            raise KeyboardInterrupt

    while left <= 0:
        moment += 1
        left = moment
        sys.setprofile(strike)
        try:
            use()
        except KeyboardInterrupt:
            pass
        finally:
            sys.setprofile(None)
        yield moment
    assert moment > 15


@pytest.fixture
def interrupt() -> Iterator[Callable[[], None]]:
    """A function that raises one KeyboardInterrupt in the main thread and waits until it has.

    It repeats the signal, because CPython does not wake a thread that was just about to block.
    """
    main, pending = threading.get_ident(), []

    def handle(number: int, frame: FrameType | None) -> None:
        if pending:
            raise pending.pop()

    def interrupt() -> None:
        pending.append(KeyboardInterrupt)
        until(lambda: not pending or signal.pthread_kill(main, signal.SIGINT), "the interrupt")

    before = signal.signal(signal.SIGINT, handle)
    yield interrupt
    signal.signal(signal.SIGINT, before)


def test_an_inner_with_leaves_the_lock_to_the_outer_one(
    client: coterie.Client, watcher: coterie.Client, name: str
) -> None:
    lock, other = client.rlock(name), watcher.lock(name)

    def take_it_again() -> None:
        with lock, lock:
            pass

    lock.acquire()
    for _ in moments(take_it_again):
        assert lock._impl._current()._holder.depth == len(lock._impl._grants()) == 1
        assert not other.acquire(blocking=False)
    lock.release()
    assert other.acquire(timeout=DEADLINE_S)
    other.release()


@pytest.mark.parametrize("kind", ["lock", "rlock"])
def test_a_thread_interrupted_at_a_condition_has_the_lock(
    client: coterie.Client, watcher: coterie.Client, name: str, kind: str
) -> None:
    """It was notified, and stands in line for the lock."""
    condition = client.condition(getattr(client, kind)(name))
    notifying = watcher.condition(watcher.lock(name))
    main, inside = threading.get_ident(), threading.Event()

    def notify_and_interrupt() -> None:
        assert inside.wait(DEADLINE_S)
        with notifying:  # had as soon as the other waits
            notifying.notify_all()
            until(lambda: any(lock.waiters for lock in watcher.locks(name)), "it stands in line")
            signal.pthread_kill(main, signal.SIGINT)

    held: list[bool] = []
    with condition:
        thread = threading.Thread(target=notify_and_interrupt)
        thread.start()
        inside.set()
        with pytest.raises(KeyboardInterrupt):
            condition.wait()
        held.append(condition._impl._lock._is_owned())
    thread.join(DEADLINE_S)
    assert held == [True]


@pytest.mark.parametrize("first", ["while it releases", "while it waits"])
def test_a_second_interrupt_gets_out_of_a_condition_without_the_lock(
    client: coterie.Client,
    watcher: coterie.Client,
    name: str,
    first: str,
    interrupt: Callable[[], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lock = client.lock(name)
    condition, release = client.condition(lock), lock._impl._release
    released, out = threading.Event(), threading.Event()

    async def slow_release(grant) -> None:
        monkeypatch.undo()
        await release(grant)
        released.set()
        assert out.wait(DEADLINE_S), "the first interrupt ends this wait"

    def set_deadline(*arguments: object) -> None:
        monkeypatch.undo()
        released.set()

    def interrupt_twice() -> None:
        assert released.wait(DEADLINE_S)
        with watcher.lock(name):
            interrupt()
            until(lambda: any(lock.waiters for lock in watcher.locks(name)), "it stands in line")
            interrupt()
            assert out.wait(DEADLINE_S)
            until(lambda: not watcher.locks(name)[0].waiters, "it has left the line")

    with ThreadPoolExecutor(1) as pool:
        interrupting = pool.submit(interrupt_twice)
        with pytest.raises(KeyboardInterrupt), condition:
            if first == "while it releases":
                monkeypatch.setattr(lock._impl, "_release", slow_release)
            else:
                monkeypatch.setattr(client._channel, "set_deadline", set_deadline)
            condition.wait()
        out.set()
        interrupting.result()


def test_a_finalizer_may_ask_while_its_thread_is_waking_the_loop(
    client: coterie.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The collector runs anywhere: here amid a call, and it closes a generator that has a lock."""
    event = client.event(name)
    assert not event.is_set()
    loop: Any = client._thread._loop
    wake, nested = loop.call_soon_threadsafe, []

    def interrupted(*arguments: Any, **named: Any) -> Any:
        if not nested:
            nested.append(None)
            nested.append(event.is_set())
        return wake(*arguments, **named)

    monkeypatch.setattr(loop, "call_soon_threadsafe", interrupted)
    requesting = threading.Thread(target=event.set, daemon=True)
    requesting.start()
    requesting.join(DEADLINE_S)
    assert not requesting.is_alive() and nested == [None, False] and event.is_set()


def test_a_signals_handler_may_be_the_first_to_use_a_client(
    cluster: coterie.LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It interrupts the program, which is just about to be the first."""
    with cluster.client() as client:
        make = loop_thread.ClientLoop

        def interrupted(selector) -> asyncio.AbstractEventLoop:
            monkeypatch.undo()
            client.event(name).set()
            return make(selector)

        monkeypatch.setattr(loop_thread, "ClientLoop", interrupted)
        assert client.event(name).is_set()
        with client.lock(name) as grant:
            assert not grant.lost


def test_an_interrupted_upgrade_leaves_the_lock_shared(client, watcher, name):
    lock, other, upgraded = client.lock(name, shared=True), watcher.lock(name, shared=True), []
    with lock:
        for _ in moments(lambda: upgraded.append(lock.upgrade())):
            if not upgraded:
                assert lock._impl._current().mode == "shared"
                assert other.acquire(timeout=DEADLINE_S)
                other.release()


def test_simple_blocking_calls_create_no_task(client, name, monkeypatch):
    cache, queue = client.cache(name), client.queue(name)
    with monkeypatch.context() as patch:
        patch.setattr(client._channel.attach(), "create_task", None)
        with client.lock(name):
            cache["a"] = b"1"
            assert cache.get_many(list("ab")) == {"a": cache["a"]}
            queue.put(b"job")
            queue.get().ack()
    assert queue.stats()["acked"] == 1
