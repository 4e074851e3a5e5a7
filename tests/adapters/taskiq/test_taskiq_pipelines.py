"""A pipeline of taskiq-pipelines ends, whatever is evicted or cancelled."""

import asyncio
import uuid

import pytest
from taskiq.exceptions import SendTaskError
from taskiq.receiver import Receiver
from taskiq_pipelines import Pipeline, PipelineMiddleware

from coterie.clients.contrib.taskiq import CoterieBroker, CoterieResultBackend

from support.processes import eventually
from support.worker_sites import url_of


@pytest.mark.parametrize(("step", "expected"), [("map", [0, 2, 4]), ("filter", [1, 2])])
def test_a_step_ends_although_all_other_results_are_evicted(cluster, client, step, expected):
    url = url_of(cluster, namespace := uuid.uuid4().hex)
    broker = CoterieBroker(url).with_result_backend(CoterieResultBackend(url))
    broker.add_middlewares(PipelineMiddleware())
    kept = client.cache(f"{namespace}.taskiq.results")
    results, queue = client.cache(f"{kept.name}.recent"), client.queue(f"{namespace}.taskiq")

    @broker.task("numbers")
    async def numbers():
        return [0, 1, 2]

    @broker.task("double")
    async def double(number):
        results.clear()  # as a flood of results would
        return 2 * number

    async def main():
        stop = asyncio.Event()
        listener = asyncio.create_task(Receiver(broker, max_async_tasks=1).listen(stop))
        try:
            task = await getattr(Pipeline(broker, numbers), step)(double).kiq()
            assert (await task.wait_result(0.01, 10)).return_value == expected
            await eventually(
                lambda: queue.stats()["acked"] == 5 and not len(kept), "the step's end"
            )
        finally:
            stop.set()
            await asyncio.wait([listener], timeout=10)  # A collector may wait for ever.
            await broker.shutdown()

    asyncio.run(main())
    assert len(results) == (5 if step == "filter" else 4)


@pytest.fixture
def site(cluster, client):
    """A broker, its queue, and a task that returns its argument."""
    url = url_of(cluster, namespace := uuid.uuid4().hex)
    broker = CoterieBroker(url).with_result_backend(CoterieResultBackend(url))
    broker.add_middlewares(PipelineMiddleware())
    echo = broker.register_task(lambda value: value, "echo")
    return broker, client.queue(f"{namespace}.taskiq"), echo


@pytest.mark.parametrize("step", ["first", "call_next", "map", "filter"])
@pytest.mark.parametrize(
    ("label", "text"), [("coterie_key", "a part of a pipeline"), ("coterie_kye", "unknown option")]
)
def test_a_key_or_an_unknown_label_on_any_step_is_refused(site, step, label, text):
    broker, queue, echo = site
    bad = echo.kicker().with_labels(**{label: "k"})
    if step == "first":
        pipeline = Pipeline(broker, bad).call_next(echo)
    else:
        pipeline = getattr(Pipeline(broker, echo).call_next(echo), step)(bad)

    async def main():
        with pytest.raises(SendTaskError) as raised:
            await pipeline.kiq([1])
        await broker.shutdown()
        assert text in str(raised.value.__cause__)

    asyncio.run(main())
    assert queue.peek() == []


@pytest.mark.slow
@pytest.mark.parametrize("step", ["call_next", "map"])
def test_a_cancelled_step_or_item_ends_its_pipeline(site, client, step):
    broker, queue, echo = site
    first = echo.kicker().with_labels(coterie_group="first")
    later = echo.kicker().with_labels(delay=600, coterie_group="later")
    pipeline = getattr(Pipeline(broker, first), step)(later).call_next(echo)
    kept = client.cache(f"{queue.name}.results")

    async def main():
        stop = asyncio.Event()
        listener = asyncio.create_task(Receiver(broker, max_async_tasks=1).listen(stop))
        try:
            task = await pipeline.kiq([1, 2])
            await eventually(lambda: queue.stats()["acked"], "the first step")
            waiting = queue.delayed()
            assert {one.group for one in waiting} == {"later"}
            if step == "map":  # Its collector reads both results, which are not evicted until then.
                queue.cancel([waiting.pop().id])
                await eventually(lambda: len(kept) == 1, "the item's result")
            queue.cancel(group="later")
            error = (await task.wait_result(0.01, 30)).error
            assert "the task was cancelled" in str(error)
        finally:
            stop.set()
            await asyncio.wait([listener], timeout=10)
            await broker.shutdown()

    asyncio.run(main())
