"""The results that a step of taskiq-pipelines waits for are not evicted."""

import asyncio
import uuid

import pytest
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
