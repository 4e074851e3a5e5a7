"""Each framework runs on with a full result cache, on three nodes of 256 MiB that others fill too.

`FULL_RESULTS_S` sets how long each case runs after that cache has begun to evict.
"""

import contextlib
import itertools
import os
import resource
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.nodes.admin.status import collect
from coterie.nodes.memory.machine import UNTOUCHED_BYTES
from coterie.nodes.memory.shares import SMALLEST_NODE_BYTES, pool_of

from support.clusters import new_cluster
from support.processes import until
from support.worker_sites import MODULES, framework_of, sites

DURATION_S = float(os.environ.get("FULL_RESULTS_S", 20))
HELD_UP_S = 20
"""A batch takes under a second on an idle machine. A wait for room has no end."""
BATCH, RESULT_BYTES = 20, 5_000

pytestmark = [pytest.mark.slow, pytest.mark.timeout(DURATION_S + 400)]


def cap_memory(cluster):
    """The system enforces it, so a node that takes more ends."""

    def pools():
        return [one.json["mesi"]["memory"]["pool_bytes"] for *_, one in reports(cluster)]

    for node in range(3):
        mapped = SMALLEST_NODE_BYTES + UNTOUCHED_BYTES
        resource.prlimit(cluster.pid(node), resource.RLIMIT_AS, (mapped, mapped))
    until(lambda: max(pools()) <= 1.05 * pool_of(SMALLEST_NODE_BYTES), "the nodes see their caps")


def reports(cluster):
    return collect(cluster.endpoints).nodes


@contextlib.contextmanager
def another_program(cluster):
    """Fill the nodes, and then go on taking whatever memory becomes free."""
    is_full, stopped = threading.Event(), threading.Event()

    def fill(cache):
        for number in itertools.count():
            count, size = (1, 5_000) if is_full.is_set() else (8, 200_000)
            try:
                cache.set_many({f"{number}/{n}": bytes(size) for n in range(count)})
            except (coterie.Full, coterie.Busy):
                is_full.set()
                stopped.wait(0.05)
            if stopped.is_set():
                return

    with cluster.client(timeout=30) as client, ThreadPoolExecutor(1) as pool:
        filling = pool.submit(fill, client.cache("other.data"))
        try:
            yield is_full
        finally:
            stopped.set()
            filling.result()


@pytest.mark.parametrize("other_program", ["midway", "first"])
@pytest.mark.parametrize("name", MODULES)
def test_no_task_is_lost_or_held_up_and_each_new_result_is_read(name, other_program, tmp_path):
    sent, slowest_s = 0, 0.0

    def run_batches(is_done, size=RESULT_BYTES):
        nonlocal sent, slowest_s
        while not is_done():
            began = time.monotonic()
            assert (
                site.app.results(site.app.send("large", [(size,)] * BATCH)) == ["x" * size] * BATCH
            )
            sent, slowest_s = sent + BATCH, max(slowest_s, time.monotonic() - began)
            assert slowest_s < HELD_UP_S

    def results():
        [info] = [one for one in client.caches() if one.name.endswith(".results.recent")]
        return info

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(3))
        client, pids = stack.enter_context(cluster.client()), list(map(cluster.pid, range(3)))
        cap_memory(cluster)
        site_on = stack.enter_context(sites(framework_of(name), tmp_path))
        site = site_on(cluster, "lease=10", processes=1)
        stack.enter_context(site.worker())
        site.until(consumers=1)
        if other_program == "first":
            is_full = stack.enter_context(another_program(cluster))
            until(is_full.is_set, "full nodes", 240)
        run_batches(lambda: sent and results().evictions, 20 * RESULT_BYTES)
        began = time.monotonic()
        if other_program == "midway":
            run_batches(lambda: time.monotonic() > began + DURATION_S / 3)
            is_full = stack.enter_context(another_program(cluster))
            run_batches(is_full.is_set)
        end = max(began + DURATION_S, time.monotonic() + DURATION_S / 3)
        run_batches(lambda: time.monotonic() > end)
        site.until(acked=sent, ready=0, leased=0, failed=0, dead=0)
        assert len(site.lines("done")) == sent
        assert [one.process.pid for *_, one in reports(cluster)] == pids
        assert results().memory_bytes > 3 << 20
        assert results().max_bytes > pool_of(SMALLEST_NODE_BYTES) // 5
        print(f"{sent} tasks, the slowest batch in {slowest_s:.1f} s; {results()}")
