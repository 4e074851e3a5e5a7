"""What the taskiq adapter does beyond taskiq's own tests, which `tests/frameworks` runs."""

import asyncio
import contextlib
import uuid

import pytest
from taskiq import (
    Context,
    SimpleRetryMiddleware,
    TaskiqDepends,
)
from taskiq.acks import AcknowledgeType
from taskiq.depends.progress_tracker import ProgressTracker
from taskiq.receiver import Receiver

import coterie
from coterie.bus.security.keys import KeyFileError
from coterie.clients.contrib.taskiq import (
    CoterieBroker,
    CoterieResultBackend,
    ResultIsMissingError,
)

from support.processes import eventually


@pytest.fixture
def namespace():
    return uuid.uuid4().hex


@pytest.fixture
def url(cluster, namespace):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{namespace}"


@pytest.fixture
def broker(url):
    return CoterieBroker(url).with_result_backend(CoterieResultBackend(url))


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


def test_progress_is_seen_before_the_result_and_both_expire(broker, client, namespace):
    go = asyncio.Event()

    @broker.task("work")
    async def work(progress: ProgressTracker = TaskiqDepends()):  # noqa: B008
        await progress.set_progress("HALF", {"done": 1})
        await go.wait()
        return [1, 2]

    async def main():
        async with working(broker):
            task = await work.kiq()
            await eventually(task.get_progress, "the progress")
            assert (await task.get_progress()).meta == {"done": 1}
            with pytest.raises(ResultIsMissingError, match="wait_result"):
                await broker.result_backend.get_result(task.task_id)
            go.set()
            assert (await task.wait_result(0.01, 30)).return_value == [1, 2]
            return task.task_id

    task_id, results = asyncio.run(main()), client.cache(f"{namespace}.taskiq.results.recent")
    for name in (coterie.key(task_id), coterie.key("progress", task_id)):
        assert 86_000 < results.ttl(name) <= 86_400


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.parametrize(
    ("ack_type", "error"), [("manual", ValueError), ("when_saved", UnprintableError)]
)
def test_a_retry_counts_with_manual_acks_and_with_any_error(broker, caplog, ack_type, error):
    # taskiq 0.12.5 logs the error's text. Unlike Python's handlers, pytest's raises if that fails.
    caplog.set_level("CRITICAL", logger="taskiq")
    broker.add_middlewares(SimpleRetryMiddleware())

    @broker.task("flaky", retry_on_error=True)
    async def flaky(context: Context = TaskiqDepends()):  # noqa: B008
        if "_retries" not in context.message.labels:
            raise error
        return "again"

    async def main():
        async with working(broker, ack_type=AcknowledgeType(ack_type)):
            assert (await (await flaky.kiq()).wait_result(0.01, 30)).return_value == "again"

    asyncio.run(main())


def test_an_unused_broker_shuts_down_without_its_key_file(tmp_path):
    url = f"coterie://127.0.0.1:1/shop?keys={tmp_path}/absent.key"
    asyncio.run(CoterieBroker(url).shutdown())
    with pytest.raises(KeyFileError, match="cannot read the key file"):
        asyncio.run(CoterieResultBackend(url).is_result_ready("id"))
