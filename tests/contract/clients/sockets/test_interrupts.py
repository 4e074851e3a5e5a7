"""Interrupts strike wherever CPython looks for signals, and nothing is given away or kept.

CPython runs a signal's handler at the start of a function and after a call of a C function.
`test_switches.py` lets the interpreter choose, with real signals.
"""

from __future__ import annotations

import _thread
import operator
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from unittest import mock

import pytest

import coterie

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


def test_an_interrupt_leaves_no_permit_or_transaction_lock_held(
    client: coterie.Client, watcher: coterie.Client, name: str
) -> None:
    semaphore, watched = client.semaphore(name), watcher.semaphore(name)

    def take_a_permit() -> None:
        with semaphore:
            pass

    def take_a_lock() -> None:
        with client.transaction() as t:
            t.lock(name)

    for _ in moments(take_a_permit):
        assert watched.acquire(timeout=DEADLINE_S)
        watched.release()
    for _ in moments(take_a_lock):
        until(lambda: not watcher.locks(name), "the end of the transaction")


def test_a_closed_client_holds_nothing(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    closing: list[coterie.Client] = []

    def close() -> None:
        sys.setprofile(None)  # what it takes to make one does not count
        client = cluster.client(session_ttl=600.0)
        client.lock(name).acquire()
        closing.append(client)
        sys.setprofile(strike)
        client.close()

    def strike(frame: FrameType, event: str, argument: object) -> None:
        nonlocal left
        ours = "/clients/" in frame.f_code.co_filename
        if event in ("call", "c_return") and ours and frame.f_code.co_name != "close":
            left -= 1
            if left == 0:
                sys.setprofile(None)
                raise KeyboardInterrupt

    moment = left = 0
    while left <= 0:
        moment += 1
        left = moment
        try:
            close()
        except KeyboardInterrupt:
            closing[-1].close()  # as the end of a `with`, or of the interpreter, does
        finally:
            sys.setprofile(None)
        until(lambda: not watcher.locks(name), "the end of the session")
    assert moment > 1


def test_an_interrupted_release_gives_back_exactly_one_shared_grant(client, watcher, name):
    lock = client.lock(name, shared=True)

    def acquire_again():
        with lock:
            pass

    with lock as outer:
        for _ in moments(acquire_again):
            outer.ensure_held()
            until(lambda: len(watcher.locks(name)[0].holders) == 1, "only the outer grant is left")


def test_an_interrupted_leader_resigns(client, watcher, name):
    def lead():
        with client.election(name):
            pass

    for _ in moments(lead):
        until(lambda: watcher.election(name).leader() is None, "the resignation")


def interrupt_at_start(call, *arguments):
    """No Python code runs between the signal and the call."""
    with pytest.raises(KeyboardInterrupt):
        list(map(operator.call, [_thread.interrupt_main, partial(call, *arguments)]))


def test_a_call_that_is_interrupted_at_its_start_keeps_its_arguments(client, watcher, name):
    permits = client.semaphore(name, 3)
    assert all(permits.acquire() for _ in range(3))
    interrupt_at_start(permits.release, 3)
    assert all(watcher.semaphore(name, 3).acquire(timeout=10) for _ in range(3))
    queue = client.queue(name)
    queue.put_many([b"delayed", b"finished"])
    interrupt_at_start(queue.get().nack, 600)
    interrupt_at_start(queue.get().__enter__().__exit__, None, None, None)
    until(lambda: (queue.stats()["delayed"], queue.stats()["acked"]) == (1, 1), "both are settled")


def test_a_guarded_method_can_be_mocked_and_weakly_referenced(client, name):
    message = mock.create_autospec(coterie.Message, instance=True)
    message.nack(5)
    message.nack.assert_called_once_with(delay=5)
    lock = client.lock(name)
    with mock.patch.object(type(lock), "release", autospec=True) as release:
        lock.release()
    release.assert_called_once_with(lock)
    lock.acquire()
    weakref.WeakMethod(lock.release)()()
    assert not lock.locked()
