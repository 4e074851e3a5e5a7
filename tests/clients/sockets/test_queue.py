"""Queues as a user meets them, against real nodes."""

from __future__ import annotations

import asyncio
import sys
import threading
from typing import Any

import pytest

import coterie
from coterie.clients.core.queues import settlements
from coterie.clients.core.queues.plugin import QueueClientPlugin
from coterie.clients.core.queues.settlements import Settlements
from coterie.clients.queues import message as message_module

from support.fixtures import module_client  # noqa: F401
from support.processes import DEADLINE_S, eventually, until
from support.queue_harness import FixedDemand
from support.queue_traffic import counts


@pytest.fixture
def q(client: coterie.Client, name: str) -> coterie.Queue:
    return client.queue(name)


@pytest.fixture
def long_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """A message whose handler failed stays delayed for the rest of the test."""
    monkeypatch.setattr(message_module, "NACK_S", 60.0)


@pytest.mark.usefixtures("long_backoff")
def test_a_with_block_settles_its_message_according_to_how_it_ends(q: coterie.Queue) -> None:
    q.put(b"a")
    with q.get() as message:
        assert message.body == b"a"
    assert counts(q) == (0, 0, 0, 0)
    q.put(b"b")
    with pytest.raises(ZeroDivisionError), q.get():
        raise ZeroDivisionError
    assert counts(q) == (0, 1, 0, 0), "again after a while"
    q.put(b"c")
    with pytest.raises(KeyboardInterrupt), q.get():
        raise KeyboardInterrupt
    until(lambda: counts(q) == (1, 1, 0, 0), "it is released")
    assert q.get().deliveries == 1
    q.put(b"d")
    with q.get() as message:
        message.reject()  # what is settled already is left as it is
    assert counts(q)[3] == 1


def test_ack_many_sends_one_operation(q: coterie.Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    def record(self: Settlements, queue: Any, automatic: Any, batch: Any, now: float) -> None:
        batches.append(sum(len(request.rows) for request in batch))
        send(self, queue, automatic, batch, now)

    send, batches = Settlements._send, []
    monkeypatch.setattr(Settlements, "_send", record)
    q.put_many([b""] * 300)
    q.ack_many(q.get_many(300))
    assert batches == [300]


def test_ack_many_acks_what_fits_within_the_limit(
    q: coterie.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settlements, "SETTLING_MAX", 2)
    q.put_many([b""] * 3)
    messages = q.get_many(3)
    with pytest.raises(coterie.Busy) as raised:
        q.ack_many(messages)
    assert "1 of 3 messages were not acked" in raised.value.__notes__[0]
    q.ack_many(messages[2:])
    assert counts(q) == (0, 0, 0, 0)


@pytest.mark.parametrize("cancels", [False, True])
def test_ack_many_takes_more_messages_than_may_be_pending(
    cluster: coterie.LocalCluster, q: coterie.Queue, monkeypatch: pytest.MonkeyPatch, cancels: bool
) -> None:
    async def main() -> None:
        async with cluster.async_client() as own:
            queue = own.queue(q.name)
            messages = await queue.get_many(7)
            acking = asyncio.create_task(queue.ack_many(messages))
            await asyncio.sleep(0)
            await (asyncio.wait([acking]) if cancels and acking.cancel() else acking)
            await eventually(lambda: counts(q) == (0, 0, 0, 0), "all are acked")

    monkeypatch.setattr(settlements, "SETTLING_MAX", 3)
    monkeypatch.setattr(message_module, "ACKS_AT_ONCE", 2)
    q.put_many([b""] * 7)
    asyncio.run(main())


def test_messages_are_acked_together(
    client: coterie.Client,
    cluster: coterie.LocalCluster,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    q = client.queue(name, visibility=1.0)
    q.put_many([b"%d" % number for number in range(300)])
    q.ack_many(q.get_many(300))
    assert counts(q) == (0, 0, 0, 0)
    q.ack_many([])
    q.put_many([b"a", b"b"])
    late = q.get_many(2)
    assert len(late) == 2
    again = client.queue(name).get(timeout=DEADLINE_S)
    until(lambda: counts(q)[0] == 1, "the other one can be had, too")
    with pytest.raises(coterie.StaleLease) as raised:
        q.ack_many(late)
    assert "1 of 2 messages were not acked" in raised.value.__notes__[0]
    again.ack()
    assert counts(q) == (0, 0, 0, 0)
    with pytest.raises(coterie.StaleLease, match="settled already"):
        q.ack_many(late)
    q = client.queue(f"{name}/more")
    q.put_many([b"a", b"b", b"c", b"d"])
    first, *others = messages = q.get_many(4)
    first.reject()
    monkeypatch.setattr("coterie.clients.core.queues.settlements.SETTLING_MAX", 2)
    with pytest.raises((coterie.Busy, coterie.StaleLease)) as raised:
        q.ack_many(messages)
    assert "2 of 4 messages were not acked" in raised.value.__notes__[0]
    others[-1].ack()
    assert counts(q) == (0, 0, 0, 1)
    monkeypatch.undo()

    async def test() -> None:
        async with cluster.async_client() as other:
            queue = other.queue(name)
            await queue.put_many([b"x"] * 10)
            await queue.ack_many(await queue.get_many(10))
            assert (await queue.stats())["ready"] == (await queue.stats())["leased"] == 0

    asyncio.run(test())


def test_a_message_that_makes_every_program_exit_becomes_a_dead_letter(
    q: coterie.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_module, "NACK_S", 0.0)
    q.configure(max_deliveries=2)
    q.put(b"poison")
    for _ in range(2):
        with pytest.raises(SystemExit), q.get(timeout=DEADLINE_S):
            sys.exit(1)
    assert counts(q) == (0, 0, 0, 1)


class Stopped(BaseException):
    """As some libraries raise for a time-out."""


@pytest.mark.parametrize("error", [SystemExit("usage: …"), Stopped(), asyncio.CancelledError()])
@pytest.mark.usefixtures("long_backoff")
def test_a_handler_that_exits_ends_no_worker(
    q: coterie.Queue, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    """A job of `argparse` does so on bad input. It has failed, and the next is worked at."""
    reported: list[Any] = []
    done: list[bytes] = []
    monkeypatch.setattr(threading, "excepthook", reported.append)

    def handle(message: coterie.Message) -> None:
        if message.body == b"bad":
            raise error
        done.append(message.body)

    q.put_many([b"bad", b"good"])
    with q.consume(handle):
        until(lambda: done, "the next message")
    assert [failure.exc_type for failure in reported] == [RuntimeError]
    assert q.stats()["delayed"] == 1, "it counts, and comes again later"


@pytest.mark.usefixtures("long_backoff")
def test_a_coroutine_function_handles_nothing_for_threads(
    q: coterie.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its message is not taken for handled."""
    reported: list[Any] = []
    monkeypatch.setattr(threading, "excepthook", reported.append)

    async def handle(message: coterie.Message) -> None:
        raise AssertionError("nobody runs it")

    q.put(b"x")
    with q.consume(lambda message: handle(message)):
        until(lambda: reported, "it is told")
    assert reported[0].exc_type is TypeError and q.stats()["delayed"] == 1


def test_a_switch_to_block_applies_to_the_next_put(client: coterie.Client, name: str) -> None:
    q = client.queue(name, max_length=1)
    q.put(b"1")
    for _ in range(2):
        with pytest.raises(coterie.Full):
            q.put(b"2")
    q.configure(on_full="block")
    results: list[str] = []
    putting = threading.Thread(target=lambda: results.append(q.put(b"2", timeout=DEADLINE_S)))
    putting.start()
    until(
        lambda: client._driver.plugin(QueueClientPlugin)._registry.queues[name].blocked,
        "it waits for room",
    )
    q.get().ack()
    putting.join(DEADLINE_S)
    assert len(results) == 1


@pytest.mark.usefixtures("long_backoff")
def test_a_task_that_waited_for_a_cancelled_one_has_failed(
    cluster: coterie.LocalCluster, name: str
) -> None:
    """It was not cancelled itself: its message comes again after a while, and counts."""
    reported: list[Any] = []

    async def test() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda loop, context: reported.append(context)
        )

        async def handle(message: coterie.AsyncMessage) -> None:
            other = asyncio.ensure_future(asyncio.Event().wait())
            other.cancel()
            await other

        async with coterie.AsyncClient(cluster.endpoints) as client:
            q = client.queue(name)
            await q.put(b"x")
            async with q.consume(handle):
                await eventually(lambda: reported, "it is told")
            assert (await q.stats())["delayed"] == 1

    asyncio.run(test())
    assert isinstance(reported[0]["exception"], asyncio.CancelledError)


def test_delete_discards_what_other_clients_prefetched(cluster, q, monkeypatch) -> None:
    monkeypatch.setattr("coterie.clients.core.queues.records.hold_s", lambda _: 1e9)
    q.put_many([b"old"] * 10)
    with cluster.client() as other:
        messages = other.queue(q.name).messages()
        next(messages)
        stream = messages._impl._subscription.stream
        stream.recent = FixedDemand(20)
        next(messages)
        until(lambda: len(stream.buffer) == 8, "the prefetch")
        q.delete()
        q.put(b"new")
        until(lambda: not stream.prefetch, "the notification")
        assert next(messages).body == b"new"
