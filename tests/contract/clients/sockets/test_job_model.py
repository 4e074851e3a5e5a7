"""How the options and calls of jobs combine, as `docs/jobs.md` states it."""

import asyncio
import threading
import time
from datetime import UTC, datetime, timedelta

import pytest

import coterie

from support.processes import until


@pytest.fixture
def queue(client, name):
    return client.queue(name, codec="json")


def bodies(messages):
    return [message.body for message in messages]


@pytest.mark.parametrize(("group_order", "first"), [(True, "charge"), (False, "ship")])
def test_a_retry_holds_up_its_group_with_a_key_too(client, name, group_order, first):
    queue = client.queue(name, codec="json", group_order=group_order)
    queue.put_many(["charge", "ship"], keys=["charge/42", "ship/42"], group="order-42")
    queue.get(timeout=5).nack(0.3)
    message = queue.get(timeout=5)
    assert (message.body, message.key, message.group) == (first, f"{first}/42", "order-42")
    assert queue.stats()["settings"]["group_order"] is group_order


def test_a_replaced_job_is_not_retried_and_not_interrupted(queue):
    queue.put(1, key="document")
    running = queue.get(timeout=5)
    queue.put(2, key="document", if_exists="replace")
    assert queue.find(running.id).is_marked
    until(lambda: not running.may_start(), "the worker to hear of the mark")
    assert not running.cancelled
    running.nack()
    assert bodies(queue.get_many(9, timeout=5)) == [2] and queue.find(running.id) is None


def test_a_put_tells_whether_it_has_stored_its_job(queue):
    first = queue.put(1, key="k", if_exists="raise", dedup_id="once")
    assert queue.put(1, key="k", if_exists="raise", dedup_id="once") == first
    with pytest.raises(coterie.KeyExists) as raised:
        queue.put_many([2, 3], keys=["new", "k"], if_exists="raise")
    assert raised.value.id == first
    queue.put(4, key="k", if_exists="add")
    assert queue.put_many([5, 6, 7], keys=["l", None, "l"])[::2] == [queue.find(key="l").id] * 2
    assert bodies(queue.peek(9)) == [1, 4, 5, 6]


def test_a_redriven_job_keeps_its_time_and_keeps_no_new_one_out(queue):
    at = datetime.now(UTC) + timedelta(seconds=0.2)
    queue.put("broken", key="k", at=at)
    queue.get(timeout=5).reject()
    queue.redrive()
    queue.put("repaired", key="k")
    assert bodies(queue.peek(9)) == ["broken", "repaired"]
    assert queue.get(timeout=5).due_at == pytest.approx(at.timestamp(), abs=0.001)


@pytest.mark.parametrize("on_full", ["reject", "block"])
def test_a_keyed_put_that_needs_no_room_shares_no_refusal(cluster, name, on_full):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            queue = client.queue(name, max_length=2, on_full=on_full)
            _, kept = await queue.put_many([b"old", b"old"], keys=["a", "b"])
            plain, *keyed = await asyncio.gather(
                queue.put(b"plain", timeout=1),
                queue.put(b"new", key="a", if_exists="replace", timeout=1),
                queue.put(b"new", key="b", timeout=1),
                return_exceptions=True,
            )
            assert isinstance(plain, coterie.Full) and keyed[1] == kept
            assert bodies(await queue.peek(9)) == [b"old", b"new"]

    asyncio.run(main())


def test_a_rate_begins_anew_with_its_queue(client, name):
    queue = client.queue(name, max_rate="1/m")
    for _ in range(2):
        queue.put(b"")
        assert queue.get(timeout=5).may_start()
        queue.delete()


def test_concurrent_keyed_puts_each_get_their_own_id(cluster, name):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            queue = client.queue(name, codec="json")
            keys = [f"k{number % 20}" if number % 3 else None for number in range(90)]
            ids = await asyncio.gather(*[queue.put(key, key=key) for key in keys])
            stored = {one.id: (one.key, one.body) for one in await queue.peek(99)}
            assert [stored[one] for one in ids] == [(key, key) for key in keys]
            assert len(stored) == 20 + 30

    asyncio.run(main())


def test_a_job_reports_the_time_that_it_was_given(queue):
    soon, far = datetime.now(UTC) + timedelta(seconds=0.5), datetime(2100, 1, 1, tzinfo=UTC)
    job = queue.put("late", at=far)
    assert queue.find(job).due_at == far.timestamp()
    queue.put_many(range(50), at=soon, group="g")
    for number in range(50):
        with queue.get(timeout=5) as message:
            due_at = max(soon.timestamp(), message.enqueued_at)  # A past time means now.
            assert (message.body, message.due_at) == (number, due_at)
            assert time.time() >= soon.timestamp()
    assert queue.reschedule([job], at=soon) == 1
    queue.put("past", at=soon - timedelta(days=9_000))
    assert bodies([queue.get(timeout=5), queue.get(timeout=5)]) == ["late", "past"]


def test_a_retry_is_the_same_job_and_uses_up_no_delivery(client, name):
    queue = client.queue(name, codec="json", max_deliveries=1)
    job = queue.put({"attempt": 0}, key="k", group="g", headers={"to": "ada"}, priority=3)
    enqueued_at = queue.find(job).enqueued_at
    for attempt in range(3):
        message = queue.get(timeout=5)
        assert (message.id, message.body, message.deliveries) == (job, {"attempt": attempt}, 1)
        assert (message.headers, message.enqueued_at) == ({"to": "ada"}, enqueued_at)
        message.retry({"attempt": attempt + 1}, reason="OSError: no route")
    with pytest.raises(coterie.StaleLease):
        message.ack()
    (waiting,) = queue.retrying(key="k")
    assert (waiting.failure.type, waiting.priority, queue.stats()["failed"]) == ("OSError", 3, 3)
    assert queue.put("repair", key="k") != job
    queue.get(timeout=5).reject()
    assert [(one.id, one.key) for one in queue.dead_letters(group="g")] == [(job, "k")]
    assert queue.redrive() == 1 and queue.cancel(key="k") == 2


def test_a_tenants_backlog_is_listed_moved_and_cancelled(queue):
    queue.put_many(range(2_500), group="large", delay="1h")
    queue.put_many(range(5), group="large")
    queue.put_many(range(3), group="small")
    page = queue.peek(3, group="large")
    assert bodies(page + queue.peek(9, group="large", after=page[-1].id)) == list(range(5))
    page = queue.delayed(1_000, group="large")
    assert bodies(queue.delayed(1, group="large", after=page[-1])) == [1_000]
    assert (queue.find(group="small").body, queue.delayed(group="small")) == (2, [])
    assert queue.reschedule(group="small", delay="2h") == 3
    assert queue.cancel(group="large") == 2_505
    assert (queue.stats()["ready"], queue.stats()["delayed"]) == (0, 3)


def test_a_thread_sees_its_cancellation_and_prefetched_jobs_do_not_start(queue):
    started, ended = [], threading.Event()

    def work(message):
        started.append(message.body)
        if message.body == 30:
            until(lambda: message.cancelled, "the cancellation")
            ended.set()
            message.retry()

    queue.put_many(range(60), keys=["k"] * 60, if_exists="add")
    with queue.consume(work):
        until(lambda: 30 in started and queue.stats()["acked"] == 30, "the long job")
        assert queue.cancel(key="k", running=True) == 30
        assert ended.wait(5)
        queue.join(5)
    assert started == list(range(31))


@pytest.mark.parametrize("options", [{}, {"time_limit": 60}], ids=str)
@pytest.mark.parametrize("is_stopped", [False, True])
def test_an_async_handler_is_cancelled(cluster, name, options, is_stopped):
    async def main():
        started, errors, cleaned = asyncio.Event(), [], []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))

        async def work(message):
            try:
                started.set()
                await asyncio.Event().wait()
            finally:
                end = time.monotonic() + 0.6  # The repeated notice must not cancel its cleanup.
                while time.monotonic() < end:
                    await asyncio.sleep(0.01)
                cleaned.append(message.cancelled)

        async with coterie.AsyncClient(cluster.endpoints) as client:
            queue = client.queue(name)
            async with queue.consume(work, **options) as consumer:
                job = await queue.put(b"import")
                await started.wait()
                if is_stopped:
                    await consumer.stop()
                assert [await queue.cancel([job]), await queue.cancel([job], running=True)] == [
                    0,
                    1,
                ]
                await queue.join(5)
            assert (cleaned, errors, (await queue.stats())["failed"]) == ([True], [], 0)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda q: q.put(1, at=datetime(2090, 1, 1)), ValueError, "no time zone"),
        (lambda q: q.put(1, at=time.time()), TypeError, "must be a datetime"),
        (lambda q: q.put(1, at=datetime.now(UTC), delay=1), ValueError, "not both"),
        (lambda q: q.put(1, at=datetime(9999, 1, 1, tzinfo=UTC)), ValueError, "100 years"),
        (lambda q: q.put(1, at=datetime(2090, 1, 1, tzinfo=UTC), ttl=9), ValueError, "expires"),
        (lambda q: q.put(1, delay=time.time() + 60), ValueError, "Unix time"),
        (lambda q: q.put(1, if_exists="add"), ValueError, "needs a key"),
        (lambda q: q.put_many([1, 2], keys=["a"]), ValueError, "each of its 2 bodies"),
        (lambda q: q.put_many([1, 2], keys="ab"), TypeError, "keys"),
        (lambda q: q.put_many([1, 2], keys=["a"] * 2, if_exists="raise"), ValueError, "twice"),
        (lambda q: q.cancel(key="k", group="g"), TypeError, "either"),
        (lambda q: q.cancel(group=""), ValueError, "group must have"),
        (lambda q: q.reschedule(key="k"), TypeError, "delay= or at="),
        (lambda q: q.peek(after="1"), TypeError, "key= or group="),
    ],
)
def test_bad_arguments_change_nothing(queue, call, error, text):
    with pytest.raises(error, match=text):
        call(queue)
    assert queue.stats()["put"] == 0
