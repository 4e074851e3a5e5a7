"""Races between threads that share a client, with the worst interleaving forced."""

from __future__ import annotations

from typing import Any

import pytest

from coterie import Message
from coterie.clients.core.core import Call
from coterie.clients.core.queues.records import Lease, QueueState
from coterie.clients.core.records import Session
from coterie.clients.locks.grant import Grant, end
from coterie.clients.locks.holder import Holder
from coterie.clients.locks.holdings import Holdings
from coterie.clients.locks.lock import AsyncLock
from coterie.clients.locks.rlock import AsyncRLock
from coterie.clients.queues import inbox
from coterie.clients.runtime.driver import Driver
from coterie.clients.runtime.loop_thread import LoopThread
from coterie.clients.settings import settings
from coterie.protocols.lock.messages import Acquire, Granted
from coterie.protocols.queue.messages import Delivery

NOBODY: Any = None


@pytest.fixture
def driver() -> Driver:
    return Driver(settings("tcp://127.0.0.1:1", None, 10.0, 5.0, None))


def session() -> Session:
    return Session(1, 10.0, 0.0, float("inf"))


def test_a_loss_that_races_with_on_lost_runs_the_callback(driver: Driver) -> None:
    called: list[str] = []
    driver.run_callbacks = lambda callbacks: [callback() for callback in callbacks] and None
    lost = session()

    class Switching(dict[Any, Any]):
        def setdefault(self, key: Any, default: Any = None) -> Any:
            found = super().setdefault(key, default)
            lost.revoke(7)
            driver.notify_lost(lost)  # the loop's thread
            return found

    lost.watched = Switching()
    grant = Grant("a", "exclusive", 7, 7, lost, driver.run_callbacks, 7)
    grant.on_lost(lambda: called.append("lost"))
    assert called == ["lost"]


def test_on_lost_ignores_a_released_grant(driver: Driver) -> None:
    held = session()
    grant = Grant("a", "exclusive", 7, 7, held, driver.run_callbacks, 7)
    end(grant)
    grant.on_lost(lambda: pytest.fail("it is not lost"))
    assert not held.watched


def test_an_rlock_given_back_by_one_thread_and_had_by_another_is_not_forgotten(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock, held = AsyncRLock(LoopThread(driver), "a"), session()

    def requested() -> Call:
        return Call("lock", Acquire("a"), session=held)

    other = Holder(lock._channel, False)
    other.caller = "another thread"
    first = lock._keep(other, requested(), Granted(1, 1), [])
    assert first is not None
    keep = AsyncLock._record

    def switching(*arguments: Any) -> Grant | None:
        lock._drop(first)  # the other thread
        return keep(*arguments)

    monkeypatch.setattr(AsyncLock, "_record", switching)
    lock._keep(Holder(lock._channel, False), requested(), Granted(2, 2), [])
    assert lock._is_owned() and driver.state(Holdings).rlocks_held == {"a": lock}


def test_threads_that_have_too_many_messages_unacked_forget_the_oldest_side_by_side(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(inbox, "UNACKED_MAX", 1)
    jobs = inbox.Inbox(NOBODY, Message)

    class Switching(dict[Any, Any]):
        def __delitem__(self, key: Any) -> None:
            super().__delitem__(key)  # another thread
            super().__delitem__(key)

    jobs._unacked = Switching()
    deliveries = [Delivery(number, 1, 1, b"", (), 0, 0) for number in range(3)]
    got = jobs.add([Lease(QueueState("jobs"), delivery, 0.0) for delivery in deliveries])
    assert len(got) == 3 and len(jobs._unacked) == 1
