"""Whatever a handler does counts against its message, and no worker ends without a word."""

import asyncio
import contextlib
import functools
import signal
import sys
import threading

import pytest

import coterie

from support.processes import DEADLINE_S, eventually, until

ERRORS = [SystemExit, KeyboardInterrupt, GeneratorExit, BaseException, asyncio.CancelledError]
ERRORS += [StopIteration, StopAsyncIteration]


async def cancels_itself():
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


async def cancels_itself_and_returns():
    asyncio.current_task().cancel()


async def raises(error):
    raise error


def run(cluster, name, test):
    """Await `test(queue)`, and return the errors that were reported to the loop."""
    reported = []

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(context["exception"]))
        async with asyncio.timeout(DEADLINE_S), cluster.async_client() as client:
            await test(client.queue(name, max_deliveries=1))

    asyncio.run(main())
    return reported


@pytest.mark.parametrize("has_block", [False, True])
def test_a_bad_job_costs_an_async_worker_only_its_message(cluster, name, has_block):
    jobs = [cancels_itself, *(functools.partial(raises, error) for error in ERRORS)]
    jobs += [] if has_block else [cancels_itself_and_returns]
    bad = [bytes([index]) for index in range(len(jobs))]

    async def handle(message):
        async with message if has_block else contextlib.nullcontext():
            if message.body in bad:
                await jobs[message.body[0]]()

    async def test(queue):
        await queue.put_many([*bad, b"good"])
        async with queue.consume(handle):
            await queue.join()
        assert [letter.body for letter in await queue.dead_letters()] == bad

    assert len(run(cluster, name, test)) == len(bad)


@pytest.mark.parametrize("has_block", [False, True])
def test_a_bad_job_costs_a_thread_only_its_message(client, name, monkeypatch, has_block):
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    queue = client.queue(name, max_deliveries=1)

    def handle(message):
        with message if has_block else contextlib.nullcontext():
            raise ERRORS[message.body[0]]

    queue.put_many(bytes([index]) for index in range(len(ERRORS)))
    with queue.consume(handle):
        until(lambda: len(queue.dead_letters()) == len(ERRORS), "each job has counted")


def test_a_late_cancellation_reaches_no_other_job(cluster, name):
    tasks = []

    async def test(queue):
        async def handle(message):
            for earlier in tasks:
                earlier.cancel()
            tasks.append(asyncio.current_task())
            await queue.task_done()

        await queue.put_many([b""] * 3)
        async with queue.consume(handle):
            await queue.join()

    assert run(cluster, name, test) == [] and len(tasks) == 3


@pytest.mark.parametrize("swallows", [False, True])
def test_cancelling_all_tasks_ends_the_consumer_and_counts_no_delivery(cluster, name, swallows):
    started = []

    async def handle(message):
        started.append(message)
        with contextlib.suppress(asyncio.CancelledError if swallows else ()):
            await asyncio.Event().wait()

    async def test(queue):
        await queue.put(b"")
        consumer = queue.consume(handle, concurrency=2)
        await eventually(lambda: started, "the job runs")
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        with pytest.raises(coterie.CoterieError, match="cancelled"):
            await consumer.join()
        assert swallows or (await queue.get()).deliveries == 1

    assert run(cluster, name, test) == []


def exit_without_arguments(number, frame):
    del number, frame
    sys.exit()


@pytest.mark.parametrize(
    "on_signal",
    [functools.partial(lambda *_: sys.exit()), exit_without_arguments, signal.default_int_handler],
)
def test_a_signal_that_interrupts_a_job_ends_the_program(cluster, client, name, on_signal):
    async def test(queue):
        await queue.put(b"")
        await queue.consume(lambda _: signal.raise_signal(signal.SIGUSR1)).join()

    before = signal.signal(signal.SIGUSR1, on_signal)
    try:
        with pytest.raises((SystemExit, KeyboardInterrupt)):
            run(cluster, name, test)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert client.queue(name).get(timeout=DEADLINE_S).deliveries == 1


def test_a_handler_cannot_wait_for_itself(cluster, name):
    async def test(queue):
        await queue.put_many([b"queue", b""])
        async with queue.consume(lambda m: (queue if m.body else consumer).join()) as consumer:
            await queue.join()

    assert [type(error) for error in run(cluster, name, test)] == [RuntimeError] * 2


@pytest.mark.parametrize("failures", [0, 1])
def test_a_job_is_settled_before_a_task_that_it_woke_closes_the_client(
    cluster, client, name, failures
):
    done = asyncio.Event()

    async def handle(_):
        done.set()
        if failures:
            raise KeyError

    async def test(queue):
        await queue.put(b"")
        queue.consume(handle)
        await done.wait()

    run(cluster, name, test)
    stats = client.queue(name).stats()
    assert (stats["ready"], stats["leased"], stats["dead"]) == (0, 0, failures)


def test_a_late_cancellation_does_not_hide_a_handlers_error(cluster, name):
    def handle(message):
        asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        raise ValueError

    async def test(queue):
        await queue.put(b"")
        async with queue.consume(handle):
            await queue.join()

    assert [type(error) for error in run(cluster, name, test)] == [ValueError]


def test_a_job_that_exits_is_told_how_to_stop_its_worker(cluster, client, name, monkeypatch):
    async def test(queue):
        await queue.put(b"async")
        async with queue.consume(lambda _: sys.exit(3)):
            await queue.join()

    run(cluster, name, test)
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    queue = client.queue(name, max_deliveries=1)
    queue.put(b"sync")
    with queue.consume(lambda _: sys.exit(3)):
        queue.join()
    assert ["consumer.stop()" in one.failure.text for one in queue.dead_letters()] == [True, True]
