"""Consumers, and `ack(wait=False)`, go on before an ack is confirmed."""

import asyncio
import threading

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import ended, until, user_program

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


def test_an_async_consumer_sends_each_ack_before_the_next_handler(cluster, watcher, name):
    def handle(message):
        if message.body == b"%d" % (JOBS - 1):  # blocks the loop
            until(lambda: watcher.queue(name).stats()["acked"] == JOBS - 1, "all others are acked")
            done.set()

    async def main():
        async with cluster.async_client() as client, client.queue(name).consume(handle):
            await asyncio.wait_for(done.wait(), 60)

    done = asyncio.Event()
    watcher.queue(name).put_many(numbered())
    asyncio.run(main())
    assert watcher.queue(name).stats()["acked"] == JOBS


def test_a_program_that_just_ends_sends_its_acks(cluster, watcher, name):
    watcher.queue(name).put_many(numbered(50))
    source = f"for message in c.queue({name!r}).get_many(50):\n    message.ack(wait=False)\n"
    assert ended(user_program(cluster.endpoints, source))[0] == 0
    assert watcher.queue(name).stats()["acked"] == 50


@pytest.mark.parametrize(("max_deliveries", "nacks"), [(1, 0), (20, 1)])
def test_a_message_without_a_delivery_to_spare_waits_for_its_ack(
    single, name, reported, max_deliveries, nacks
):
    with single.client(timeout=1.0) as client:
        queue = client.queue(name, max_deliveries=max_deliveries)
        queue.put(b"job")
        for _ in range(nacks):
            queue.get().nack()
        message = queue.get()
        single.pause(0)
        try:
            message.ack(wait=False)
            assert len(reported) == 1
        finally:
            single.resume(0)


def test_a_stale_ack_is_reported_while_the_worker_is_idle(client, watcher, name, reported):
    def handle(message):
        started.set()
        assert redelivered.wait(30)

    started, redelivered = threading.Event(), threading.Event()
    queue = client.queue(name, visibility=0.2)
    queue.put(b"job")
    with queue.consume(handle, auto_extend=False):
        assert started.wait(30)
        watcher.queue(name).get(timeout=30).ack()
        redelivered.set()
        [error] = until(lambda: reported, "the failure is reported")
    assert isinstance(error, coterie.StaleLease) and name in error.__notes__[0]


def test_an_async_failure_goes_to_the_loop(cluster, name):
    async def main():
        contexts = []
        asyncio.get_running_loop().set_exception_handler(lambda _, one: contexts.append(one))
        async with cluster.async_client() as client:
            queue = client.queue(name, visibility=0.2)
            await queue.put(b"job")
            first = await queue.get()
            await (await queue.get(timeout=30)).ack()
            await first.ack(wait=False)
            with pytest.raises(coterie.StaleLease, match="settled already"):
                await first.ack(wait=False)
        return contexts

    [context] = asyncio.run(main())
    assert isinstance(context["exception"], coterie.StaleLease)


def test_groups_stay_in_order_and_one_at_a_time(client, name):
    def handle(message):
        seen[message.headers["group"]].append(message.body)
        leased.append(queue.stats()["leased"])

    leased = []
    seen = {group: [] for group in "abc"}
    queue = client.queue(name)
    for group in seen:
        queue.put_many(numbered(40), group=group, headers={"group": group})
    with queue.consume(handle, concurrency=4):
        queue.join()
    assert seen == dict.fromkeys("abc", numbered(40))
    assert max(leased) <= len(seen)


@pytest.mark.parametrize("max_deliveries", [1, 2, 3])
def test_only_the_poison_becomes_a_dead_letter(cluster, watcher, name, max_deliveries):
    queue = watcher.queue(name, visibility=0.5, max_deliveries=max_deliveries)
    queue.put_many(numbered())
    source = f"""
q = c.queue({name!r})
with q.consume(lambda message: message.body == b"400" and os._exit(1)):
    q.join()
"""
    crashes = 0
    while ended(user_program(cluster.endpoints, source))[0]:
        crashes += 1
        assert crashes <= max_deliveries + 6
    assert [letter.body for letter in queue.dead_letters()] == [b"400"]
    assert queue.stats()["acked"] == JOBS - 1


def test_the_hook_of_a_failed_ack_can_join_the_consumer(cluster, name, monkeypatch):
    def hook(details):
        consumer.stop()
        consumer.join()
        joined.set()

    joined = threading.Event()
    monkeypatch.setattr(threading, "excepthook", hook)
    with cluster.client() as client:
        queue = client.queue(name)
        consumer = queue.consume(lambda message: queue.delete())
        queue.put(b"job")
        assert joined.wait(10)
