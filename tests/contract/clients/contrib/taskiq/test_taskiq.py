"""What the taskiq adapter does beyond taskiq's own tests, which `tests/frameworks` runs."""

import asyncio
import contextlib
import multiprocessing
import os
import time
import uuid
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from taskiq import (
    Context,
    ScheduledTask,
    SimpleRetryMiddleware,
    SmartRetryMiddleware,
    TaskiqDepends,
    TaskiqMiddleware,
)
from taskiq.acks import AcknowledgeType
from taskiq.exceptions import SendTaskError
from taskiq.receiver import Receiver

import coterie
from coterie.clients.contrib.taskiq import (
    CoterieBroker,
    CoterieResultBackend,
    CoterieScheduleSource,
)

from support.processes import eventually

DAY_S = 86_400


@pytest.fixture
def namespace():
    return uuid.uuid4().hex


@pytest.fixture
def url(cluster, namespace):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{namespace}"


@pytest.fixture
def broker(url):
    return CoterieBroker(url).with_result_backend(CoterieResultBackend(url))


@pytest.fixture
def queue(client, namespace):
    return client.queue(f"{namespace}.taskiq")


@contextlib.asynccontextmanager
async def working(broker, **options):
    stop = asyncio.Event()
    listener = asyncio.create_task(Receiver(broker, max_async_tasks=1, **options).listen(stop))
    try:
        yield
    finally:
        stop.set()
        await listener
        await broker.shutdown()


def test_labels_select_the_priority_the_delay_and_the_queue(broker, queue, client, namespace):
    ran = []

    @broker.task("note")
    async def note(value):
        ran.append(value)

    async def main():
        for labels in ({"delay": 600}, {"queue_name": "other"}, {"priority": -1}, {"priority": 5}):
            await note.kicker().with_labels(**labels).kiq(labels)
        async with working(broker):
            await eventually(lambda: len(ran) == 2, "two tasks")

    asyncio.run(main())
    assert ran == [{"priority": 5}, {"priority": -1}]
    assert queue.stats()["delayed"] == client.queue(f"{namespace}.other").qsize() == 1


def test_a_task_that_a_middleware_drops_is_not_held(broker, queue):
    class Broken(TaskiqMiddleware):
        def pre_execute(self, message):
            raise RuntimeError("broken")

    broker.add_middlewares(Broken())
    task = broker.register_task(lambda: None, "task")

    async def main():
        async with working(broker):
            await task.kiq()
            await eventually(queue.retrying, "the nack")

    asyncio.run(main())
    assert queue.retrying()[0].failure.text == "broken"


def test_a_requeue_is_no_failure(broker, queue):
    @broker.task("twice")
    async def twice(context: Context = TaskiqDepends()):  # noqa: B008
        if "X-Taskiq-requeue" not in context.message.labels:
            await context.requeue()
        return "again"

    async def main():
        async with working(broker):
            assert (await (await twice.kiq()).wait_result(0.01, 30)).return_value == "again"

    asyncio.run(main())
    assert (queue.stats()["acked"], queue.stats()["failed"]) == (1, 0)


@pytest.mark.parametrize(
    ("ack_type", "dead"), [("when_received", 0), ("when_executed", 1), ("when_saved", 1)]
)
def test_a_failure_is_dead_unless_it_was_acked_first(broker, queue, ack_type, dead):
    task = broker.register_task(lambda: 1 / 0, "task")

    async def main():
        async with working(broker, ack_type=AcknowledgeType(ack_type)):
            assert (await (await task.kiq()).wait_result(0.01, 30)).is_err

    asyncio.run(main())
    assert (queue.stats()["dead"], queue.stats()["acked"]) == (dead, 1 - dead)


def test_only_a_single_run_is_deleted_once_it_is_sent(url, client, namespace):
    common = {"task_name": "task", "labels": {"a": 1}, "args": [1], "kwargs": {}}
    cron = ScheduledTask(**common, cron="* * * * *", cron_offset="Europe/Paris")
    once = ScheduledTask(**common, time=datetime(2100, 1, 1, tzinfo=UTC))
    interval = ScheduledTask(**common, interval=5)
    client.cache(f"{namespace}.taskiq.schedules").set("damaged", b"{")

    async def main():
        source = CoterieScheduleSource(url)
        for schedule in (cron, once, interval):
            await source.add_schedule(schedule)
        found = await source.get_schedules()
        assert len(found) == 3 and all(one in found for one in (cron, once, interval))
        for schedule in found:
            await source.post_send(schedule)
        await source.delete_schedule(interval.schedule_id)
        assert await source.get_schedules() == [cron]
        await source.shutdown()

    asyncio.run(main())


@pytest.mark.slow
def test_a_busy_worker_gives_back_the_rest_of_its_batch(broker, queue):
    go, ran = asyncio.Event(), []

    @broker.task("work")
    async def work():
        ran.append(1)
        if len(ran) == 100:
            await go.wait()

    async def main():
        await asyncio.gather(*(work.kiq() for _ in range(200)))
        async with working(broker):
            try:
                await eventually(lambda: len(ran) == 100, "the long task")
                await eventually(lambda: queue.stats()["leased"] == 1, "the others to return")
            finally:
                go.set()
            await eventually(lambda: queue.stats()["acked"] == 200, "all tasks")

    asyncio.run(main())
    assert len(ran) == 200 and queue.stats()["failed"] == 0


def test_the_scheduler_waits_for_room(broker, queue, caplog):
    broker.is_scheduler_process = True
    task = broker.register_task(lambda: None, "task")
    queue.configure(max_length=1)
    queue.put(b"older")

    async def main():
        sent = asyncio.create_task(task.kiq())
        await eventually(lambda: "Waiting for the cluster" in caplog.text, "the wait")
        queue.purge()
        await sent
        await broker.shutdown()

    asyncio.run(main())
    assert queue.qsize() == 1


def test_a_worker_waits_while_a_full_store_refuses_its_result(broker, monkeypatch, caplog):
    async def refuse(*_, **__):
        raise coterie.Full("Redis is full")

    monkeypatch.setattr(coterie.AsyncCache, "set", refuse)
    task = broker.register_task(lambda: 1, "task")

    async def main():
        async with working(broker):
            sent = await task.kiq()
            await eventually(lambda: "Waiting for the cluster" in caplog.text, "the wait")
            monkeypatch.undo()
            assert (await sent.wait_result(0.01, 30)).return_value == 1

    asyncio.run(main())


def test_a_sync_task_sends_from_its_own_loop(broker):
    child = broker.register_task(lambda: "child", "child")
    parent = broker.register_task(lambda: asyncio.run(child.kiq()).task_id, "parent")

    async def main():
        async with working(broker):
            task_id = (await (await parent.kiq()).wait_result(0.01, 30)).raise_for_error()
            backend = broker.result_backend
            await eventually(lambda: backend.is_result_ready(task_id.return_value), "the child")

    asyncio.run(main())


def send(broker, task, **labels):
    async def main():
        try:
            await task.kicker().with_labels(**labels).kiq()
        finally:
            await broker.shutdown()

    asyncio.run(main())


@pytest.mark.parametrize(
    "labels", [{"priority": "urgent"}, {"delay": float("nan")}, {"delay": "soon"}, {"delay": "3M"}]
)
def test_a_label_that_cannot_be_read_fails_the_send(broker, queue, labels):
    with pytest.raises(SendTaskError) as raised:
        send(broker, broker.register_task(lambda: None, "task"), **labels)
    assert f"the label {min(labels)} must be" in str(raised.value.__cause__)
    assert queue.peek() == []


@pytest.mark.parametrize(
    ("delay_days", "waited_days", "left_days"),
    [(400, 366, 34), (1_000, 366, 634), (400, 400, None), (366, 366, None), (400, 0, None)],
)
def test_a_delay_that_an_earlier_release_cut_is_completed(
    broker, queue, monkeypatch, delay_days, waited_days, left_days
):
    runs, clock = [], time.time
    task = broker.register_task(lambda: runs.append(1), "task")
    send(broker, task, delay=timedelta(days=delay_days))
    [waiting] = queue.delayed()
    queue.reschedule([waiting.id], delay=0)
    monkeypatch.setattr(time, "time", lambda: clock() + waited_days * DAY_S + 60)

    async def main():
        async with working(broker):
            await eventually(lambda: runs or queue.stats()["delayed"], "the worker takes it")

    asyncio.run(main())
    monkeypatch.undo()
    left = [round((one.due_at - time.time()) / DAY_S) for one in queue.delayed()]
    assert (runs, left) == (([], [left_days]) if left_days else ([1], []))


def test_a_priority_may_be_any_number(broker, queue):
    for priority in (None, 1.0, float("inf")):
        send(broker, broker.register_task(lambda: None, "task"), priority=priority)
    assert [message.priority for message in queue.peek(9)] == [127, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.75, "0.75", "750ms", timedelta(seconds=0.75)])
def test_a_delay_is_any_duration(broker, queue, delay):
    task, sent_at = broker.register_task(lambda: None, "task"), time.monotonic()
    send(broker, task, delay=timedelta(days=2, hours=1))
    send(broker, task, delay=delay)
    queue.get(timeout=30).ack()
    assert time.monotonic() - sent_at >= 0.75 and queue.stats()["delayed"] == 1


def test_a_decorators_delay_holds_if_no_middleware_reads_it(broker, queue):
    broker.add_middlewares(SimpleRetryMiddleware())
    task = broker.register_task(lambda: None, "task", retry_on_error=True, delay=600)
    send(broker, task)
    send(broker, task, delay=600)
    assert queue.stats()["delayed"] == 2


class GrowingBackOff(SimpleRetryMiddleware):
    async def on_error(self, message, result, exception):
        message.labels["delay"] = message.labels.get("delay", 0) * 2
        await super().on_error(message, result, exception)


class OwnBackOff(SimpleRetryMiddleware):
    async def on_error(self, message, result, exception):
        message.labels["delay"] = 600
        await super().on_error(message, result, exception)


@pytest.mark.parametrize(
    ("middlewares", "declared", "retry_waits"),
    [
        ([SimpleRetryMiddleware()], {}, False),
        ([SimpleRetryMiddleware()], {"delay": 15}, True),
        ([SmartRetryMiddleware()], {}, True),
        ([SimpleRetryMiddleware(types_of_exceptions=[KeyError]), SmartRetryMiddleware()], {}, True),
        ([OwnBackOff()], {}, True),
        ([GrowingBackOff()], {}, True),
    ],
)
def test_a_retry_waits_only_for_a_back_off(broker, queue, middlewares, declared, retry_waits):
    broker.add_middlewares(*middlewares)
    task = broker.register_task(lambda: 1 / 0, "task", retry_on_error=True, **declared)
    send(broker, task, delay=600)
    queue.reschedule([one.id for one in queue.delayed()], delay=0)

    def waits():
        return any(one.due_at > time.time() + 300 for one in queue.delayed())

    async def main():
        async with working(broker):
            await eventually(lambda: waits() or queue.stats()["dead"], "the retries")

    asyncio.run(main())
    assert waits() == retry_waits


@pytest.mark.parametrize("ttl", [0, "3M", "1w"])
def test_a_ttl_that_would_lose_each_result_is_refused_at_once(url, ttl):
    with pytest.raises((TypeError, ValueError), match=str(ttl)):
        CoterieResultBackend(url, ttl=ttl)


def square(number):
    return number * number


def test_a_sync_task_runs_in_a_process_pool(broker):
    task = broker.register_task(square, "square")

    async def main():
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            async with working(broker, executor=pool):
                return (await (await task.kiq(3)).wait_result(0.01, 30)).return_value

    assert asyncio.run(main()) == 9


def test_a_sync_task_that_is_registered_late_gets_its_dependencies(broker):
    def own_name(context: Context = TaskiqDepends()):  # noqa: B008
        return context.message.task_name

    async def main():
        async with working(broker):
            task = broker.register_task(own_name, "late")
            return (await (await task.kiq()).wait_result(0.01, 30)).return_value

    assert asyncio.run(main()) == "late"


@pytest.mark.parametrize(
    ("declared", "given", "is_delayed"),
    [
        ({"retry_on_error": True, "delay": 600}, {}, False),
        ({"retry_on_error": True, "delay": 600}, {"delay": 900}, True),
        ({"retry_on_error": True, "delay": 600}, {"delay": 600}, True),
        ({"retry_on_error": True}, {"delay": 600}, True),
        ({"retry_on_error": False, "delay": 600}, {}, True),
        ({"delay": 600}, {}, True),
    ],
)
def test_only_a_decorators_back_off_delays_no_first_run(broker, queue, declared, given, is_delayed):
    broker.add_middlewares(SmartRetryMiddleware())
    task = broker.register_task(lambda: None, "task", **declared)

    async def main():
        await task.kicker().with_labels(**given).kiq()
        await broker.shutdown()

    asyncio.run(main())
    assert queue.stats()["delayed"] == is_delayed


@pytest.mark.parametrize("back_off_s", [600, timedelta(days=400).total_seconds()])
def test_a_decorators_back_off_delays_the_retry(broker, queue, back_off_s):
    broker.add_middlewares(SmartRetryMiddleware())
    task = broker.register_task(lambda: 1 / 0, "task", retry_on_error=True, delay=back_off_s)

    async def main():
        async with working(broker):
            await task.kiq()
            await eventually(lambda: queue.stats()["delayed"], "the retry")

    asyncio.run(main())
    assert queue.retrying()[0].failure.type == "ZeroDivisionError"


def test_a_refused_requeue_is_not_held_with_manual_acks(broker, queue):
    @broker.task("again")
    async def again(context: Context = TaskiqDepends()):  # noqa: B008
        queue.configure(max_length=1)
        queue.put(b"later", delay=600)
        await context.requeue()

    async def main():
        async with working(broker, ack_type=AcknowledgeType("manual")):
            await again.kiq()
            await eventually(queue.retrying, "the nack")

    asyncio.run(main())
    assert queue.retrying()[0].failure.type == "Full"


def test_a_sync_task_that_shuts_the_broker_down_stops_no_worker(broker, queue):
    child = broker.register_task(lambda: "child", "child")

    async def send():
        await broker.startup()
        await child.kiq()
        await broker.shutdown()

    parent = broker.register_task(lambda: asyncio.run(send()), "parent")

    async def main():
        async with working(broker):
            await parent.kiq()
            await eventually(lambda: queue.stats()["acked"] == 2, "both tasks")

    asyncio.run(main())
    assert queue.stats()["redelivered"] == 0


def test_a_brokers_listeners_share_a_client(broker):
    task = broker.register_task(lambda: None, "task")

    async def main():
        for _ in range(10):
            await task.kiq()
            async with contextlib.aclosing(broker.listen()) as messages:
                await (await anext(messages)).ack()
        assert len(os.listdir("/dev/fd")) < descriptors + 80
        await broker.shutdown()

    descriptors = len(os.listdir("/dev/fd"))
    asyncio.run(main())


def test_an_async_task_that_was_prefetched_does_not_start_in_a_pause(broker, queue):
    ran = []

    @broker.task("pause")
    async def pause():
        await eventually(lambda: queue.stats()["leased"] == 2, "the prefetch")
        queue.pause()
        with pytest.raises(coterie.Empty):  # A recent delivery shows that the queue runs.
            await asyncio.to_thread(queue.get, timeout=0.2)

    @broker.task("note")
    async def note():
        ran.append("note")

    async def main():
        await pause.kiq()
        await note.kiq()
        async with working(broker, max_prefetch=1):
            await eventually(lambda: queue.stats()["paused"], "the pause")
            await eventually(lambda: not queue.stats()["leased"], "the release")
            assert not ran
            queue.resume()
            await eventually(lambda: ran, "the task")

    asyncio.run(main())
    assert queue.stats()["failed"] == 0
