"""Consumers, and `ack(wait=False)`, go on before an ack is confirmed."""

import asyncio
import threading

import pytest

import coterie
from coterie.clients.core.queues.registry import QueueRegistry
from coterie.clients.queues import acks
from coterie.protocols.queue.messages import ACK, Settle, Settlement

from support.clusters import new_cluster
from support.processes import until
from support.queue_harness import FixedDemand

pytestmark = pytest.mark.slow

JOBS = 600


def numbered(count=JOBS):
    return [b"%d" % number for number in range(count)]


@pytest.fixture
def reported(monkeypatch):
    errors = []
    monkeypatch.setattr(threading, "excepthook", lambda details: errors.append(details.exc_value))
    return errors


@pytest.fixture(scope="module")
def single():
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def held(single, name):
    """A client with 300 received messages, whose node is paused."""
    with single.client(timeout=1.0) as client:
        queue = client.queue(name)
        queue.put_many(numbered(300))
        messages = queue.get_many(300)
        assert len(messages) == 300
        single.pause(0)
        try:
            yield queue, messages
        finally:
            single.resume(0)


def test_join_waits_for_the_acks(client, watcher, name):
    queue = client.queue(name)
    queue.put_many(numbered())
    seen = []
    consumer = queue.consume(lambda m: seen.append(m.body) or len(seen) < JOBS or consumer.stop())
    consumer.join()
    assert not client._channel.driver.state(acks.UnconfirmedAcks).pending
    assert watcher.queue(name).stats()["acked"] == JOBS
    assert seen == numbered()


@pytest.mark.parametrize("closed", ["client", "iterator"])
def test_closing_waits_for_the_acks_of_a_loop(cluster, watcher, name, closed):
    watcher.queue(name).put_many(numbered())
    with cluster.client() as client:
        messages = client.queue(name).messages()
        for _ in range(JOBS):
            next(messages).ack(wait=False)
        (client if closed == "client" else messages).close()
        assert not client._channel.driver.state(acks.UnconfirmedAcks).pending
        assert watcher.queue(name).stats()["acked"] == JOBS


def test_the_window_bounds_the_number_of_unconfirmed_acks(held, single, reported, monkeypatch):
    monkeypatch.setattr(acks, "UNCONFIRMED_S", 60.0)
    queue, messages = held
    for message in messages[: acks.UNCONFIRMED_MAX]:
        message.ack(wait=False)
    assert not reported
    messages[acks.UNCONFIRMED_MAX].ack(wait=False)  # waits for the client's timeout
    assert reported  # The oldest ack has made room.
    until(lambda: len(reported) == acks.UNCONFIRMED_MAX + 1, "all are reported")
    assert all(isinstance(error, coterie.Indeterminate) for error in reported)
    single.resume(0)
    until(lambda: queue.stats()["acked"] == acks.UNCONFIRMED_MAX + 1, "they are retried")
    single.pause(0)


def test_the_window_bounds_their_age(held, reported, monkeypatch):
    _, messages = held
    messages[0].ack(wait=False)
    window = messages[0]._channel.driver.state(acks.UnconfirmedAcks)
    later = window.now() + 1.1 * acks.UNCONFIRMED_S
    monkeypatch.setattr(window, "now", lambda: later)
    messages[1].ack(wait=False)
    assert len(reported) == 2


def test_a_start_is_sent_before_the_handler_however_many_acks_are_in_flight(
    single, name, monkeypatch
):
    monkeypatch.setattr(acks, "UNCONFIRMED_S", 60.0)
    monkeypatch.setattr("coterie.clients.core.queues.records.hold_s", lambda _: 1e9)
    count = 40

    async def main():
        async with single.async_client() as client:
            messages = client.queue(name).messages()
            await (await anext(messages)).ack()
            stream = messages._subscription.stream
            stream.recent = FixedDemand(2 * count)
            while len(stream.buffer) < count:
                await (await anext(messages)).ack()
            single.pause(0)
            try:
                for _ in range(count):
                    message = await anext(messages)
                    unsent = len(stream.queue.automatic)
                    assert unsent == 0
                    await message.ack(wait=False)
            finally:
                single.resume(0)

    with single.client() as producer:
        producer.queue(name).put_many(numbered(3 * JOBS))
    asyncio.run(main())


def test_no_handler_starts_after_the_client_began_to_close(cluster, watcher, name, reported):
    def handle(message):
        if client._channel.closed:
            late.append(message)
        elif int(message.body) > JOBS and buffered(message) > 1:
            client._channel.driver.closer.close_dropped()  # as `close` begins on another thread

    def buffered(message):
        return sum(len(stream.buffer) for stream in message._lease.queue.streams.values())

    late = []
    watcher.queue(name).put_many(numbered(10_000))
    with cluster.client() as client:
        client.queue(name).consume(handle).join()
    assert late == []
    assert watcher.queue(name).stats()["leased"] == 1


def test_a_consumer_learns_that_another_client_lowered_max_deliveries(client, watcher, name):
    queue = client.queue(name)
    queue.put_many([b"before", b"after"])
    assert queue.get()._lease.can_spare_a_delivery
    watcher.queue(name).configure(max_deliveries=1)
    assert not queue.get()._lease.can_spare_a_delivery


def test_an_async_clients_acks_of_many_turns_share_requests(single, name, monkeypatch):
    batches = []
    send = QueueRegistry.send

    def record(registry, queue, operation, *arguments, **options):
        if type(operation) is Settle:
            batches.append(sum(row.verb == ACK for row in operation.rows))
        send(registry, queue, operation, *arguments, **options)

    monkeypatch.setattr(QueueRegistry, "send", record)

    async def main():
        async with single.async_client() as client, single.async_client() as other:
            queue = client.queue(name)
            await queue.put_many(numbered(200))
            for message in await queue.get_many(200):
                await message.ack(wait=False)
                await asyncio.sleep(0)
            await other.queue(name).join(timeout=20)  # No call of `client` sends the last ones.

    asyncio.run(main())
    assert sum(batches) == 200
    assert len(batches) < 50


def test_a_late_ack_of_another_queue_holds_no_worker_up(client, name):
    queue, other = client.queue(name), client.queue(f"{name}/other")
    queue.put(b""), other.put(b"")
    window, lease = client._channel.driver.state(acks.UnconfirmedAcks), other.get()._lease
    late = acks.PendingAck(window, lease, Settlement(0, 0, ACK))
    late.sent_at -= 2 * acks.UNCONFIRMED_S
    window.pending.append(late)
    acking = threading.Thread(target=queue.get().ack, kwargs={"wait": False})
    acking.start()
    try:
        until(lambda: not acking.is_alive(), "the ack returns")
        assert queue.stats()["acked"] == 1
    finally:
        late.set_result(None)
