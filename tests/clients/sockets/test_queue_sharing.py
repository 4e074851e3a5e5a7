"""Callers that share a request still succeed, fail and leave alone."""

import asyncio
import random

import pytest

import coterie
from coterie.clients.core.queues.plugin import QueueClientPlugin
from coterie.clients.queues.sharing import Callers
from coterie.clients.runtime.direct import DirectPath
from coterie.protocols.queue.messages import Taken

from support.fixtures import module_client  # noqa: F401
from support.processes import DEADLINE_S, eventually, until
from support.queue_traffic import counts


@pytest.fixture
def run(cluster, name):
    async def main(test):
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            await test(client.queue(name))

    return lambda test: asyncio.run(main(test))


async def waiting(messages, count):
    tasks = [asyncio.ensure_future(anext(messages)) for _ in range(count)]
    await asyncio.sleep(0)
    return tasks


def test_tasks_are_served_in_order_and_cancelled_alone(run):
    async def test(queue):
        messages = queue.messages()
        tasks = await waiting(messages, 5)
        stream = messages._subscription.stream
        assert len(stream.receivers) == 1
        tasks.pop(1).cancel()
        await asyncio.sleep(0)
        assert stream.wanted == 4
        await queue.put_many([b"a", b"b"])
        assert [(await task).body for task in tasks[:2]] == [b"a", b"b"]
        assert stream.wanted == 2
        await messages.close()
        for task in tasks[2:]:
            with pytest.raises(StopAsyncIteration):
                await task
        driver = queue._channel.driver
        assert driver._in_flight == driver.plugins["queue"]._receivers._count == 0

    run(test)


@pytest.mark.parametrize("moment", ["confirming", "served"])
def test_a_task_that_is_cancelled_late_returns_its_message(run, client, name, moment):
    async def test(queue):
        async def first():
            await anext(messages)
            second.cancel()

        await queue.put_many([b"a", b"b"])
        messages = queue.messages()
        task = asyncio.create_task(first())
        (second,) = await waiting(messages, 1)
        if moment == "confirming":
            while not messages._subscription.stream.confirming and not task.done():
                await asyncio.sleep(0)
            second.cancel()
        await asyncio.wait([task, second])
        await messages.close()
        await eventually(lambda: counts(client.queue(name)) == (1, 0, 1, 0), "it is released")
        assert (await queue.get()).deliveries == 1

    run(test)


def test_a_task_gets_no_message_that_was_chosen_before_a_freeze(run, monkeypatch):
    async def test(queue):
        set_result = Callers.set_result

        def set_late(callers, leases):
            monkeypatch.undo()
            leases[0].certain_until = 0.0
            set_result(callers, leases)

        await queue.put(b"a")
        monkeypatch.setattr(Callers, "set_result", set_late)
        message = await anext(queue.messages())
        assert message.deliveries == 1
        await message.ack()  # its start is committed by then
        assert (await queue.stats())["delivered"] == 2

    run(test)


def test_each_settlement_has_its_own_outcome(run):
    async def test(queue):
        await queue.put_many([b""] * 3)
        a, b, c = await queue.get_many(3)
        tasks = [asyncio.create_task(one) for one in (a.ack(), b.ack(), b.ack(), c.reject())]
        await asyncio.sleep(0)
        assert len(a._lease.queue.settlements) == 1
        tasks[0].cancel()
        results = await asyncio.gather(*tasks[1:], return_exceptions=True)
        assert [type(one) for one in results] == [type(None), coterie.StaleLease, type(None)]
        stats = await queue.stats()
        assert (stats["acked"], stats["dead"]) == (2, 1)

    run(test)


def test_the_puts_of_a_turn_share_an_operation_and_end_alone(run):
    async def test(queue):
        await queue.configure(max_length=198)
        tasks = [asyncio.create_task(queue.put(b"")) for _ in range(200)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert int(results[197]) - int(results[0]) == 197
        assert [type(one) for one in results[198:]] == [coterie.Full] * 2

    run(test)


def test_the_puts_of_a_turn_share_a_request_and_are_cancelled_alone(run):
    async def test(queue):
        await queue.put(b"first")
        tasks = [asyncio.create_task(queue.put(b"%d" % n, headers={"n": str(n)})) for n in range(4)]
        await asyncio.sleep(0)
        plugin = queue._channel.driver.plugins["queue"]
        assert len(plugin._registry.queues[queue.name].unsent_puts) == 1
        tasks[1].get_coro().close()  # as a cancellation that arrives before the flush
        ids = await asyncio.gather(tasks[0], *tasks[2:])
        stored = [(one.id, one.body) for one in await queue.peek(10)]
        assert stored[1:] == list(zip(ids, [b"0", b"2", b"3"], strict=True))
        tasks[1].cancel()
        await asyncio.gather(tasks[1], return_exceptions=True)

    run(test)


@pytest.mark.parametrize("seed", range(3))
def test_shared_puts_are_stored_once_through_cancellations_and_a_full_queue(run, seed):
    async def drain(queue, received):
        async for message in queue:
            received.append((int(message.body), message.id))
            await message.ack()

    async def test(queue):
        draw, tasks, received = random.Random(seed), [], []
        await queue.configure(max_length=20, on_full="block")
        draining = asyncio.create_task(drain(queue, received))
        while len(tasks) < 150:
            for _ in range(draw.randrange(1, 30)):
                tasks.append(asyncio.create_task(queue.put(b"%d" % len(tasks))))
            await asyncio.wait(tasks[-1:], timeout=draw.choice([0, 0, 0.002, 0.02]))
            for task in draw.sample(tasks[-30:], min(2, len(tasks))):
                task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        await queue.join()
        draining.cancel()
        confirmed = {(n, one) for n, one in enumerate(results) if type(one) is str}
        assert {type(one) for one in results} == {str, asyncio.CancelledError}
        assert confirmed <= set(received)
        assert len({number for number, _ in received}) == len(received)
        puts = queue._channel.driver.plugins["queue"]._puts
        assert (puts._count, puts._bytes) == (0, 0)

    run(test)


def test_shared_puts_that_wait_for_room_keep_their_order(run):
    async def test(queue):
        await queue.configure(max_length=3, on_full="block")
        puts = asyncio.gather(*[queue.put(b"%d" % number) for number in range(12)])
        for number in range(12):
            async with await queue.get() as message:
                assert int(message.body) == number
        await puts

    run(test)


def test_more_tasks_than_an_operation_holds(run):
    async def test(queue):
        tasks = await waiting(queue.messages(), 1_100)
        ids = await queue.put_many([b""] * 1_100)
        messages = await asyncio.gather(*tasks)
        assert sorted(one.id for one in messages) == sorted(ids)
        await asyncio.gather(*[one.ack() for one in messages])
        assert (await queue.stats())["acked"] == 1_100

    run(test)


@pytest.mark.parametrize("step", [(DirectPath, "_decode"), (QueueClientPlugin, "direct_result")])
def test_an_interrupted_direct_get_leaves_nothing_leased(client, name, monkeypatch, step):
    def interrupting(*arguments):
        if type(result := original(*arguments)) in (Taken, list):
            raise KeyboardInterrupt
        return result

    queue, original = client.queue(name), getattr(*step)
    monkeypatch.setattr(*step, interrupting)
    with pytest.raises(KeyboardInterrupt):
        for _ in range(1_000):
            queue.put(b"a")
            queue.get(timeout=DEADLINE_S).ack()
    until(lambda: counts(queue) == (1, 0, 0, 0), "it is released")
    assert queue.peek()[0].deliveries == 0
