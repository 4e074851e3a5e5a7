"""A batch's `then` runs once, after all of its parts."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli

from support.clusters import new_cluster
from support.http_client import http_request

PARTS = range(1_002)


@pytest.fixture
def queue(client, name):
    return client.queue(name, codec="json")


def counts(status):
    return status.total, status.done, status.dead, status.cancelled, status.finished


def half_put(queue, **options):
    """Its producer gets `Full` before the last two parts."""
    queue.configure(max_length=1_000)
    with pytest.raises(coterie.Full):
        queue.put_many(PARTS, batch="b", then="merge", **options)
    queue.configure(max_length=None)


def test_then_follows_the_last_part_however_each_ends(queue):
    ids = queue.put_many(range(4), batch="import/7", then="merge", headers={"a": "b"})
    first, second, third = queue.get_many(3)
    first.ack(wait=True)
    second.reject("bad")
    third.nack(delay=60)
    assert queue.cancel([ids[3]]) == 1
    assert counts(queue.batch("import/7")) == (4, 1, 1, 1, False) and queue.peek() == []
    queue.reschedule([ids[2]], delay=0)
    queue.get().ack(wait=True)
    assert counts(queue.batch("import/7")) == (4, 2, 1, 1, True)
    [then] = queue.peek(9)
    assert (then.body, then.headers) == ("merge", {"a": "b", "coterie-batch": "import/7"})
    assert queue.put_many(range(4), batch="import/7", then="merge") == ids
    assert queue.qsize() == 1 and queue.batch("another") is None


def test_a_redriven_part_is_waited_for(queue):
    queue.put_many(range(2), batch="b", then="merge")
    first, second = queue.get_many(2)
    first.reject("bad")
    queue.redrive()
    second.ack(wait=True)
    assert [one.body for one in queue.peek(9)] == [0]


def test_a_repeat_completes_a_batch(queue, cluster):
    half_put(queue)
    queue.purge()
    assert queue.batch("b").stored == 1_000 and queue.qsize() == 0
    why = ["queue", "why", queue.name, "--endpoints", cluster.endpoints[0]]
    assert "The batch “b” has only 1,000 of its 1,002 parts" in CliRunner().invoke(cli, why).output
    with ThreadPoolExecutor(3) as pool:
        calls = [pool.submit(queue.put_many, PARTS, batch="b", then="merge") for _ in range(3)]
    assert len({tuple(call.result()) for call in calls}) == 1
    assert [one.body for one in queue.peek(9)] == [1_000, 1_001]


def test_a_cancel_stops_the_parts_that_run_and_those_that_are_not_stored(queue):
    half_put(queue, group="tenant")
    running = queue.get()
    assert queue.cancel(batch="b", running=True) == 1_002
    assert len(queue.put_many(PARTS, batch="b", then="merge")) == 1_000
    assert counts(queue.batch("b")) == (1_002, 0, 0, 1_001, False)
    running.nack()
    assert [(one.body, one.group) for one in queue.peek(9)] == [("merge", "tenant")]


def test_the_command_and_http_cancel_a_batch(queue, cluster):
    for batch in "ab":
        queue.put_many(range(3), batch=batch)
    cancel = ["queue", "cancel", queue.name, "--batch", "a", "--endpoints", cluster.endpoints[0]]
    assert CliRunner().invoke(cli, cancel).output == "3\n"
    path = f"/api/queue/cancel?name={queue.name}&batch=b"
    assert http_request(cluster.http[0], "POST", f"{path}&key=k").status == 400
    assert json.loads(http_request(cluster.http[0], "POST", path).body) == {"count": 3}
    assert queue.batch("b").finished and queue.qsize() == 0


def test_a_batch_without_parts_finishes_at_once(queue):
    assert queue.put_many([], batch="b", then="merge") == []
    assert queue.get().body == "merge"


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda q: q.put_many([2], batch="b"), ValueError, "with other parts"),
        (lambda q: q.put_many([1], batch="b", then=2), ValueError, "with other parts"),
        (lambda q: q.put_many([1], then=2), ValueError, "needs batch="),
        (lambda q: q.put_many([1], batch=""), ValueError, "1 to 255 bytes"),
        (lambda q: q.put_many([1], batch="c", keys=["k"]), ValueError, "no keys"),
        (lambda q: q.put_many([1], batch="c", dedup_id="d"), ValueError, "no dedup_id"),
        (lambda q: q.put_many([], batch="c", dely=1), TypeError, "dely"),
        (lambda q: q.put_many([1, "x" * 2**20], batch="c"), coterie.TooLarge, "reference"),
        (lambda q: q.cancel(batch="b", key="k"), TypeError, "alone"),
        (lambda q: list(q.watch_batch("c")), KeyError, "no batch 'c'"),
    ],
)
def test_a_slip_changes_nothing(queue, call, error, text):
    queue.put_many([1], batch="b")
    with pytest.raises(error, match=text):
        call(queue)
    assert queue.qsize() == 1 and queue.batch("c") is None


def test_an_async_program_follows_the_counts(cluster, name):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            queue, seen = client.queue(name), []
            await queue.put_many([b"part"] * 3, batch="b")
            async for status in queue.watch_batch("b"):
                seen.append(status.done)
                if not status.finished:
                    await (await queue.get()).ack()
            return seen

    assert asyncio.run(main()) == [0, 1, 2, 3]


@pytest.mark.slow
def test_a_large_batch_is_counted_and_followed_through_a_failover():
    with new_cluster(3) as cluster, cluster.client(timeout=30) as client:
        queue, ran, merged = client.queue("parts", codec="json"), set(), []

        def work(message):
            merged.append(len(ran)) if message.body == "merge" else ran.add(message.body)

        assert len(queue.put_many(range(25_000), batch="b", then="merge")) == 25_000
        leader, seen = cluster.leader(queue.stats()["partition"]), []
        with queue.consume(work):
            for status in queue.watch_batch("b"):
                if status.done and not any(seen):
                    cluster.kill(leader)
                seen.append(status.done)
            queue.join(60)
        assert seen == sorted(seen) and counts(status) == (25_000, 25_000, 0, 0, True)
        assert merged == [25_000]
