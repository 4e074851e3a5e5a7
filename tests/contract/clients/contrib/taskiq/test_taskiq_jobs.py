"""Keys, groups, cancels and schedules in taskiq, beyond the scenarios of all frameworks."""

import asyncio
import contextlib
import uuid

import pytest
from taskiq import Context, SimpleRetryMiddleware, TaskiqDepends, async_shared_broker
from taskiq.acks import AcknowledgeType
from taskiq.exceptions import SendTaskError
from taskiq.receiver import Receiver

import coterie
from coterie.clients.contrib.taskiq import CoterieBroker, CoterieResultBackend, TaskCancelled

from support.processes import eventually
from support.worker_sites import url_of


@pytest.fixture
def namespace():
    return uuid.uuid4().hex


@pytest.fixture
def url(cluster, namespace):
    return url_of(cluster, namespace)


@pytest.fixture
def broker(url):
    return CoterieBroker(url).with_result_backend(CoterieResultBackend(url))


@pytest.fixture
def queue(client, namespace):
    return client.queue(f"{namespace}.taskiq")


def run(broker, main):
    async def closing():
        try:
            await main()
        finally:
            await broker.shutdown()

    asyncio.run(closing())


@contextlib.asynccontextmanager
async def working(broker, **options):
    stop = asyncio.Event()
    listener = asyncio.create_task(Receiver(broker, max_async_tasks=1, **options).listen(stop))
    try:
        yield
    finally:
        stop.set()
        await listener


async def refusal_of(kicker):
    with pytest.raises(SendTaskError) as raised:
        await kicker.kiq()
    return raised.value.__cause__


def test_a_senders_labels_outrank_the_decorators_and_an_unknown_one_is_refused(broker, queue):
    labels = {"coterie_key": "all", "coterie_if_exists": "add", "coterie_group": "shared"}
    task = broker.register_task(lambda: None, "task", **labels)

    async def main():
        await task.kiq()
        await task.kicker().with_labels(coterie_key="own", coterie_group=7).kiq()
        await task.kicker().with_labels(**dict.fromkeys(labels)).kiq()
        refusal = await refusal_of(task.kicker().with_labels(coterie_grop="acme"))
        assert "unknown option 'coterie_grop'" in str(refusal)

    run(broker, main)
    seen = [(one.key, one.group) for one in queue.peek(9)]
    assert seen == [("all", "shared"), ("own", "7"), (None, None)]


def test_a_shared_task_keeps_no_label_of_an_earlier_send(broker, queue):
    task = async_shared_broker.register_task(lambda: None, uuid.uuid4().hex)

    async def main():
        await task.kicker().with_broker(broker).with_labels(coterie_key="k").kiq()
        await task.kicker().with_broker(broker).kiq()

    run(broker, main)
    assert [one.key for one in queue.peek(9)] == ["k", None]


def test_a_duplicates_own_result_names_the_task_that_was_kept(broker, queue):
    task = broker.register_task(lambda: None, "task", coterie_key="k")

    async def main():
        kept = await task.kicker().with_task_id("kept").kiq()
        duplicates = [task.kicker().with_task_id(name).kiq() for name in ("kept", "a", "b")]
        assert [one.task_id for one in await asyncio.gather(*duplicates)] == ["kept"] * 3
        error = (await broker.result_backend.get_result("a")).error
        assert isinstance(error, coterie.KeyExists) and "task kept has its key" in str(error)
        assert not await kept.is_ready()
        await task.kicker().with_task_id("c").kiq()
        other = await task.kicker().with_labels(coterie_key="other").with_task_id("c").kiq()
        assert other.task_id == "c"
        queue.put(b"no task", key="foreign")
        for labels in ({"coterie_if_exists": "raise"}, {"coterie_key": "foreign"}):
            refusal = await refusal_of(task.kicker().with_labels(**labels))
            assert isinstance(refusal, coterie.KeyExists)

    run(broker, main)
    assert queue.qsize() == 3


@pytest.mark.parametrize("if_exists", ["keep", "replace"])
def test_a_retry_that_is_a_new_message_neither_yields_nor_replaces(broker, queue, if_exists):
    broker.add_middlewares(SimpleRetryMiddleware(default_retry_label=True))

    @broker.task("fail", coterie_key="k", coterie_if_exists=if_exists, coterie_group="acme")
    async def fail():
        queue.pause()
        await fail.kiq()
        raise ValueError

    async def main():
        async with working(broker, ack_type=AcknowledgeType.WHEN_RECEIVED):
            await fail.kiq()
            await eventually(lambda: queue.stats()["ready"] == 2, "the new task and the retry")
        await fail.kicker().with_labels(_retries=1).kiq()  # as a scheduler sends a retry

    run(broker, main)
    assert (queue.cancel(key="k"), queue.stats()["put"]) == (3, 4)


@pytest.mark.slow
def test_a_cancel_takes_no_result_of_another_send_of_its_id(broker, queue):
    task = broker.register_task(lambda: 1, "task", coterie_if_exists="replace", coterie_key="k")

    def send(task_id, **labels):
        return task.kicker().with_task_id(task_id).with_labels(**labels).kiq()

    async def main():
        async with working(broker):
            finished = await send("finished")
            await finished.wait_result(0.01, 30)
            queue.cancel([queue.put(b"no task", delay=600)])
            sent = [await send(one, delay=600) for one in ("finished", "twice", "twice")]
            last = await send("last", delay=600, coterie_key="last")
            queue.cancel(key="last")
            assert isinstance((await last.wait_result(0.01, 30)).error, TaskCancelled)
        assert (await finished.get_result()).return_value == 1
        assert not await sent[-1].is_ready()

    run(broker, main)


@pytest.mark.slow
def test_a_cancel_is_recorded_after_the_result_backends_outage(broker, queue, monkeypatch):
    set_result, errors = CoterieResultBackend.set_result, [OSError("down")]

    async def fail_once(*arguments):
        if errors:
            raise errors.pop()
        await set_result(*arguments)

    async def main():
        sent = await broker.register_task(lambda: 1, "task", coterie_key="k").kiq()
        queue.cancel(key="k")
        async with working(broker):
            assert isinstance((await sent.wait_result(0.01, 30)).error, TaskCancelled)

    monkeypatch.setattr(CoterieResultBackend, "set_result", fail_once)
    run(broker, main)


def test_a_run_has_its_tasks_labels_and_keeps_its_id_in_a_retry(url, queue):
    entry = {"task": "flaky", "every": 0.2, "kwargs": {"size": 3}}
    broker = CoterieBroker(url, schedules={"often": entry})
    broker.add_middlewares(SimpleRetryMiddleware())
    runs = []

    @broker.task("flaky", retry_on_error=True, coterie_key="k", coterie_group="acme")
    async def flaky(size, context: Context = TaskiqDepends()):  # noqa: B008
        runs.append(context.message.task_id)
        assert runs.count(context.message.task_id) > size - 2

    async def main():
        async with working(broker):
            await eventually(lambda: len(set(runs)) > 2, "three runs")

    run(broker, main)
    assert [(one.name, one.group) for one in queue.schedules()] == [("taskiq:often", "acme")]
    queue.unschedule("taskiq:often")
    assert runs.count(runs[0]) == 2 and queue.stats()["dead"] == 0


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ({"task": "unknown", "every": 5}, "no task has the name 'unknown'"),
        ({"task": "task", "every": 5, "queue_name": "other"}, "whose queue_name is 'other'"),
    ],
)
def test_no_worker_starts_with_a_bad_schedule(url, entry, text):
    broker = CoterieBroker(url, schedules={"bad": entry})
    broker.register_task(lambda: None, "task")
    with pytest.raises(ValueError, match=rf"schedules\['bad'\].*{text}"):
        run(broker, lambda: asyncio.wait_for(anext(broker.listen()), 5))
