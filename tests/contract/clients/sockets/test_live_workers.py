"""A live worker keeps its message, and acks none that its handler has refused."""

import asyncio
import inspect
import itertools
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import coterie

from support.processes import until

LEASE_S = 1.0


@pytest.fixture
def queue(client, name):
    queue = client.queue(name, visibility=LEASE_S)
    queue.put(b"job")
    return queue


def nobody_else_gets_it(queue, seconds=2 * LEASE_S):
    with pytest.raises(coterie.Empty):
        queue.get(timeout=seconds)


def test_a_block_keeps_its_message(queue):
    with queue.get(timeout=5):
        nobody_else_gets_it(queue)
    assert queue.stats()["acked"] == 1


@pytest.mark.slow
def test_a_block_that_begins_late_keeps_its_message(queue):
    message = queue.get_many(5, timeout=5)[0]
    nobody_else_gets_it(queue, 0.7 * LEASE_S)
    with message:
        nobody_else_gets_it(queue)


def wait_for_expiry(queue):
    until(lambda: not queue.stats()["leased"], "the end of the lease")


def test_no_block_starts_for_a_message_that_another_worker_has(queue):
    lost, current = queue.get(timeout=5), queue.get(timeout=30)
    for _attempt in range(2):
        with pytest.raises(coterie.StaleLease, match="before its block began"), lost:
            pytest.fail("the job ran twice")
    with current:
        assert current.deliveries == 2
    with pytest.raises(ValueError, match="too many times"):
        queue.task_done()


@pytest.mark.slow
def test_no_async_block_starts_after_its_lease_was_cut_short(cluster, queue):
    async def main():
        async with cluster.async_client() as client:
            jobs = client.queue(queue.name, visibility=600)
            lost = await jobs.get(timeout=5)
            await lost.extend(0.05)
            await jobs.get(timeout=30)
            with pytest.raises(coterie.StaleLease):
                async with lost:
                    pytest.fail("the job ran twice")

    asyncio.run(main())


@pytest.mark.slow
def test_a_block_renews_an_expired_lease_that_nobody_has_taken(queue):
    message = queue.get(timeout=5)
    wait_for_expiry(queue)
    with message:
        nobody_else_gets_it(queue)
    assert queue.stats()["acked"] == 1


def test_a_task_that_is_cancelled_during_that_renewal_releases_its_message(cluster, queue):
    async def work(message):
        asyncio.current_task().cancel()
        async with message:
            pytest.fail("the block did not wait for its lease")

    async def main():
        async with cluster.async_client() as client:
            jobs = client.queue(queue.name, visibility=600)
            message = await jobs.get(timeout=5)
            await message.extend(0.2)
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(work(message))
            return (await jobs.get(timeout=30)).body

    assert asyncio.run(main()) == b"job"


def test_a_block_starts_without_a_request_while_its_lease_is_certain(queue):
    queue.configure(visibility=600)
    queue.put_many([b"job"] * 2)
    messages = [queue.get(timeout=5), *queue.get_many(2, timeout=5)]
    queue.delete()  # A request would find the leases gone.
    started = []
    for message in messages:
        with pytest.raises(coterie.StaleLease), message:
            started.append(message)
    assert started == messages


@pytest.mark.slow
@pytest.mark.parametrize("max_deliveries", [1, 20])
def test_a_block_keeps_the_rest_of_its_batch(queue, max_deliveries):
    queue.configure(max_deliveries=max_deliveries)
    queue.put(b"second job")
    first, second = queue.get_many(2, timeout=5)
    with first:
        nobody_else_gets_it(queue)
    with second:
        assert queue.stats()["dead"] == 0
    assert queue.stats()["acked"] == 2


@pytest.mark.slow
def test_a_batch_is_kept_only_while_one_of_its_blocks_runs(queue):
    queue.put(b"second job")
    first, second = queue.get_many(2, timeout=5)
    with first:
        nobody_else_gets_it(queue, LEASE_S)
    wait_for_expiry(queue)
    with second:
        nobody_else_gets_it(queue)


@pytest.mark.slow
def test_a_loop_keeps_its_message(queue):
    for message in queue:
        nobody_else_gets_it(queue)
        message.ack()
        break


@pytest.mark.slow
def test_an_async_block_and_an_async_loop_keep_their_messages(cluster, queue):
    async def main():
        async with cluster.async_client() as client:
            jobs = client.queue(queue.name)
            await jobs.put(b"second job")
            async with await jobs.get(timeout=5):
                async for message in jobs:
                    await asyncio.to_thread(nobody_else_gets_it, queue)
                    await message.ack()
                    break

    asyncio.run(main())
    assert queue.stats()["acked"] == 2


@pytest.mark.slow
def test_a_loop_keeps_a_message_that_it_has_passed_on(queue):
    def work(message):
        first_lease_ends = time.monotonic() + 2 * LEASE_S
        try:
            until(lambda: time.monotonic() > first_lease_ends, "the end of the first lease")
            message.ack()
        finally:
            messages.close()

    messages, jobs = queue.messages(), []
    with ThreadPoolExecutor() as pool:
        for message in messages:
            jobs.append(pool.submit(work, message))
    assert [job.result() for job in jobs] == [None]


def test_a_message_that_a_loop_skips_is_delivered_again(queue):
    messages = queue.messages()
    give_up = threading.Timer(30, messages.close)
    give_up.start()
    for message in messages:
        if message.deliveries == 2:
            break
    give_up.cancel()
    assert message.deliveries == 2


@pytest.mark.slow
def test_a_message_that_an_async_loop_skips_is_delivered_again(cluster, queue):
    async def main():
        async with cluster.async_client() as client, asyncio.timeout(30):
            async for message in client.queue(queue.name):
                if message.deliveries == 2:
                    return message.body

    assert asyncio.run(main()) == b"job"


@pytest.mark.slow
def test_a_dropped_message_is_delivered_again(queue):
    messages = queue.messages()
    assert next(messages).deliveries == 1
    messages.close()
    assert queue.get(timeout=30).deliveries == 2


@pytest.mark.slow
def test_auto_extend_keeps_a_batch_while_it_waits_for_its_next_message(queue):
    late_put = threading.Timer(2 * LEASE_S, queue.put, [b"late job"])
    late_put.start()
    batch = list(itertools.islice(queue.messages(auto_extend=True), 2))
    late_put.join()
    assert [message.body for message in batch] == [b"job", b"late job"]


@pytest.mark.slow
def test_auto_extend_keeps_a_dropped_message_until_task_done(queue):
    messages = queue.messages(auto_extend=True)
    assert next(messages).body == b"job"
    nobody_else_gets_it(queue)
    queue.task_done()


@pytest.mark.slow
def test_a_block_keeps_its_message_in_the_next_event_loop(cluster, queue):
    client = cluster.async_client()
    jobs = client.queue(queue.name)

    async def short_job():
        await jobs.put(b"long job")
        async with await jobs.get(timeout=5):
            pass

    async def long_job():
        async with client, await jobs.get(timeout=5):
            await asyncio.to_thread(nobody_else_gets_it, queue)

    asyncio.run(short_job())
    asyncio.run(long_job())


def test_ack_many_acks_no_message_that_was_refused_without_await(cluster, queue):
    async def main():
        async with cluster.async_client() as client:
            jobs = client.queue(queue.name)
            await jobs.put(b"good job")
            refused, good = await jobs.get(timeout=5), await jobs.get(timeout=5)
            refused.reject("bad job").close()
            with pytest.raises(coterie.StaleLease):
                await jobs.ack_many([refused, good])

    asyncio.run(main())
    assert (queue.stats()["dead"], queue.stats()["acked"]) == (1, 1)


def test_task_done_acks_no_message_that_was_refused_without_await(cluster, queue):
    async def main():
        async with cluster.async_client() as client:
            jobs = client.queue(queue.name)
            (await jobs.get(timeout=5)).reject("bad job").close()
            with pytest.raises(coterie.StaleLease):
                await jobs.task_done()

    asyncio.run(main())
    assert (queue.stats()["dead"], queue.stats()["acked"]) == (1, 0)


def test_a_program_can_opt_out_of_the_extensions(queue):
    message = next(queue.messages(auto_extend=False))
    assert queue.get(timeout=30).id == message.id


def test_a_message_may_start_unless_its_queue_is_paused_or_its_lease_is_lost(queue):
    queue.configure(visibility=600)
    message = queue.get(timeout=5)
    queue.pause()
    assert not message.may_start()
    queue.resume()
    assert message.may_start()
    message.release()
    assert not message.may_start()

    queue.configure(visibility=LEASE_S)
    lost, current = queue.get(timeout=5), queue.get(timeout=30)
    assert not lost.may_start()
    assert current.may_start()


def test_a_busy_worker_starts_no_job_once_pause_has_returned(queue):
    queue.configure(visibility=600)
    queue.put_many([b"short"] * 500 + [b"hold"] + [b"next"] * 500)
    started, is_holding, is_paused = [], threading.Event(), threading.Event()

    def handle(message):
        started.append(message.body)
        if message.body == b"hold":
            is_holding.set()
            is_paused.wait(30)

    with queue.consume(handle):
        assert is_holding.wait(30)
        queue.pause()
        is_paused.set()
        until(lambda: not queue.stats()["leased"], "the worker to hold nothing")
    assert b"next" not in started


WORKER = """
import asyncio, sys, coterie
endpoints, name, api = sys.argv[1:]

def handle(message):
    print(message.body.decode(), flush=True)
    if message.body == b"hold":
        input()

async def main():
    await coterie.AsyncClient(endpoints).queue(name).consume(handle).join()

if api == "async":
    asyncio.run(main())
else:
    coterie.Client(endpoints).queue(name).consume(handle).join()
"""


@pytest.fixture(params=["sync", "async"])
def held_worker(request, cluster, queue):
    """A worker that is in a long job. Short ones before it have made it prefetch the next five."""
    queue.purge()
    queue.put_many([b"short"] * 500 + [b"hold"] + [b"next"] * 5)
    command = [sys.executable, "-P", "-c", WORKER, ",".join(cluster.endpoints), queue.name]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, request.param], **pipes) as worker:
        try:
            assert "hold\n" in worker.stdout
            yield worker
        finally:
            worker.kill()


@pytest.mark.slow
def test_a_worker_starts_nothing_in_a_pause(queue, held_worker):
    queue.pause()
    print(file=held_worker.stdin, flush=True)
    until(lambda: not queue.stats()["leased"], "the worker to hold nothing")
    queue.purge()
    queue.put(b"later")
    queue.resume()
    assert held_worker.stdout.readline() == "later\n"


@pytest.mark.slow
def test_a_worker_that_has_stalled_starts_no_job_that_another_has_taken(queue, held_worker):
    held_worker.send_signal(signal.SIGSTOP)
    until(lambda: not queue.stats()["leased"], "the end of its leases")
    while queue.qsize():
        queue.get(timeout=30).ack()
    print(file=held_worker.stdin, flush=True)
    held_worker.send_signal(signal.SIGCONT)
    queue.put(b"later")
    assert held_worker.stdout.readline() == "later\n"


REFUSALS = {
    "nack": (lambda message: message.nack(600), "delayed"),
    "reject": (lambda message: message.reject("no address"), "dead"),
    "release": (lambda message: message.release(), "ready"),
}


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("way", ["handler", "task", "block"])
@pytest.mark.parametrize("verb", REFUSALS)
def test_a_refusal_counts_without_await(cluster, name, verb, way):
    refuse, state = REFUSALS[verb]

    async def main():
        errors, tasks, handled = [], [], asyncio.Event()
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))

        async def handle(message):
            await queue.pause()
            call = refuse(message)
            if way == "task":
                tasks.append(asyncio.create_task(call))
            handled.set()

        async with cluster.async_client() as client:
            queue = client.queue(name)
            await queue.put(b"job")
            if way == "block":
                async with await queue.get() as message:
                    await handle(message)
            else:
                async with queue.consume(handle):
                    await handled.wait()
            await asyncio.gather(*tasks)
            assert not errors
            return await queue.stats()

    stats = asyncio.run(main())
    assert (stats["acked"], stats[state]) == (0, 1)


def test_the_refusals_are_coroutine_functions():
    message = mock.create_autospec(coterie.AsyncMessage, instance=True)
    for verb in REFUSALS:
        assert inspect.iscoroutinefunction(getattr(coterie.AsyncMessage, verb))
        asyncio.run(getattr(message, verb)())
        getattr(message, verb).assert_awaited_once_with()
