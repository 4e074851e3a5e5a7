"""Finding, changing and scheduling jobs, and the limits on their groups and their rate."""

import asyncio
import pickle
import time
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

import coterie

from support.processes import until


def test_a_reminder_is_found_moved_and_cancelled_by_its_key(client, name):
    queue = client.queue(name, codec="json")
    first = queue.put({"order": 1}, key="order/1", delay=3_600)
    assert queue.put({"order": 2}, key="order/1") == first
    found = queue.find(key="order/1")
    assert (found.id, found.body, found.state, found.key) == (
        first,
        {"order": 1},
        "delayed",
        "order/1",
    )
    assert found.due_at == pytest.approx(time.time() + 3_600, abs=5)
    assert queue.reschedule(key="order/1", delay=timedelta(hours=2)) == 1
    assert queue.find(first).due_at == pytest.approx(time.time() + 7_200, abs=5)
    assert [queue.cancel(key="order/1"), queue.cancel([first])] == [1, 0]
    assert queue.find(first) is queue.find(key="order/1") is None


def test_a_change_during_the_run_gets_a_new_job(client, name):
    queue = client.queue(name)
    queue.put(b"old", key="sync", delay=60)
    replaced = queue.put(b"new", key="sync", if_exists="replace")
    with queue.get(timeout=5) as message:
        assert (message.id, message.body) == (replaced, b"new")
        assert (queue.find(key="sync"), queue.find(replaced).state) == (None, "leased")
        assert queue.put(b"newer", key="sync") != replaced
    assert queue.get(timeout=5).body == b"newer"


def test_many_ready_messages_are_cancelled_at_once(client, name):
    queue = client.queue(name, codec="json")
    ids = queue.put_many(range(500))
    assert queue.cancel(ids[::2] + ids[:1]) == 250
    assert [one.body for one in queue.peek(500)] == list(range(1, 500, 2))


def test_delayed_messages_are_listed_soonest_first_while_they_are_moved(client, name):
    queue = client.queue(name, codec="json")
    for hours in (3, 1, 5, 2, 4):
        queue.put(hours, delay=hours * 3_600)
    seen, page = [], queue.delayed(2)
    while page:
        seen += [one.body for one in page]
        queue.reschedule([page[-1].id], delay=0)
        page = queue.delayed(2, after=page[-1])
    assert seen == [1, 2, 3, 4, 5]


def test_a_queue_that_does_not_exist_has_nothing_to_change(client, name):
    queue = client.queue(name)
    assert (queue.find("1"), queue.delayed(), queue.schedules()) == (None, [], [])
    assert (queue.cancel(["1"]), queue.reschedule(key="k", delay=1), queue.cancel([])) == (0, 0, 0)
    assert queue.unschedule("nightly") is False


def test_a_group_runs_up_to_its_concurrency_across_clients(client, other, name):
    queue = client.queue(name, group_concurrency=3)
    queue.put_many([b""] * 5, group="tenant")
    assert queue.qsize() == 3
    held = queue.get_many(10, timeout=5)
    assert len(held) == 3
    with pytest.raises(coterie.Empty):
        other.queue(name).get_nowait()
    held[1].ack()
    assert other.queue(name).get(timeout=5).body == b""


def test_workers_together_keep_the_rate(client, other, name):
    queue, starts = client.queue(name, max_rate="20/second"), []
    queue.put_many([b""] * 30)
    assert queue.stats()["settings"]["max_rate"] == "20/s"
    began = time.monotonic()

    def note(message):
        starts.append(time.monotonic() - began)

    with queue.consume(note, concurrency=4), other.queue(name).consume(note):
        queue.join(30)
    assert all(start >= number / 20 - 0.03 for number, start in enumerate(sorted(starts)))


def test_a_schedule_that_many_declare_runs_once_at_each_time(client, other, name):
    queue = client.queue(name)
    first = queue.schedule("tick", b"old", every=0.3, headers={"kind": "test"})
    other.queue(name).schedule("tick", b"new", every=0.3, headers={"kind": "test"})
    runs = []
    with queue.consume(runs.append):
        until(lambda: len(runs) >= 3, "three runs")
    assert queue.unschedule("tick") and not queue.schedules()
    offsets = [run.enqueued_at - first.next_at for run in runs[:3]]
    assert offsets == pytest.approx([0, 0.3, 0.6], abs=0.001)
    assert (runs[2].body, runs[2].headers) == (b"new", {"kind": "test", "coterie-schedule": "tick"})


def test_a_nightly_job_is_listed_with_its_next_run(client, name):
    queue, zone = client.queue(name, codec="json"), ZoneInfo("Asia/Kolkata")
    declared = queue.schedule("nightly", {"report": 1}, cron="30 2 * * *", timezone=zone)
    assert queue.schedules() == [declared]
    assert f"{datetime.fromtimestamp(declared.next_at, zone):%T}" == "02:30:00"
    changed = queue.schedule("nightly", {"report": 1}, cron="0 4 * * *")
    assert f"{datetime.fromtimestamp(changed.next_at, UTC):%T}" == "04:00:00"
    queue.join(5)


def test_the_async_client_has_the_same_calls(cluster, name):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            queue = client.queue(name, group_concurrency=2, max_rate="50/s")
            await queue.put(b"old", key="k")
            kept = await queue.put_nowait(b"new", key="k", if_exists="replace")
            await (await queue.get(timeout=5)).release(delay=60)
            assert await queue.reschedule([kept], delay=90) == 1
            assert await queue.delayed() == [await queue.find(key="k")]
            assert await queue.cancel(key="k") == 1
            assert [await queue.schedule("s", b"", every=60)] == await queue.schedules()
            assert await queue.unschedule("s")
            return (await queue.stats())["settings"]

    assert asyncio.run(main()).items() >= {"group_concurrency": 2, "max_rate": "50/s"}.items()


def test_a_pickled_queue_keeps_its_limits(client, name):
    queue = client.queue(name, group_concurrency=2, max_rate="50/s")
    pickle.loads(pickle.dumps(queue)).put(b"", key="k")  # noqa: S301
    settings = client.queue(name).stats()["settings"]
    assert (settings["group_concurrency"], settings["max_rate"]) == (2, "50/s")


def test_listed_messages_and_schedules_can_be_pickled(client, name):
    queue = client.queue(name)
    found = queue.find(queue.put(b"", key="k", delay=60))
    schedule = queue.schedule("s", b"", every=60)
    copy, schedule_copy = pickle.loads(pickle.dumps((found, schedule)))  # noqa: S301
    assert (copy.state, copy.key, copy.due_at) == ("delayed", "k", found.due_at)
    assert schedule_copy == schedule


@pytest.mark.slow
def test_a_failover_and_a_restart_skip_no_run_and_double_none(name):
    with coterie.LocalCluster(3) as cluster, cluster.client() as client:
        queue, times = client.queue(name), {}
        queue.schedule("tick", b"", every=0.2)

        def note(message):
            times[message.id] = message.enqueued_at

        def wait_for_runs():
            now = time.time()
            until(lambda: max(times.copy().values(), default=0) > now, "a later run")

        with queue.consume(note):
            wait_for_runs()
            cluster.kill(leader := cluster.leader(queue.stats()["partition"]))
            wait_for_runs()
            cluster.restart(leader)
            cluster.kill(cluster.leader(queue.stats()["partition"]))
            wait_for_runs()
    steps = [late - early for early, late in pairwise(sorted(times.values()))]
    assert steps == pytest.approx([0.2] * len(steps), abs=0.001)


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda q: q.put(b"", if_exists="replace"), ValueError, "needs a key"),
        (lambda q: q.put(b"", key="k", if_exists="update"), ValueError, "'keep' or 'replace'"),
        (lambda q: q.put(b"", key=42), TypeError, "must be a string"),
        (lambda q: q.put(b"", key=""), ValueError, "1 to 255 bytes"),
        (lambda q: q.put_many([b"", b""], key="k"), ValueError, "keys="),
        (lambda q: q.find(), TypeError, "an id, key= or group="),
        (lambda q: q.find("order/1"), ValueError, "not a message id"),
        (lambda q: q.cancel(), TypeError, "a list of ids, key= or group="),
        (lambda q: q.cancel("16384"), TypeError, "ids"),
        (lambda q: q.cancel(["1"], key="k"), TypeError, "a list of ids, key= or group="),
        (lambda q: q.reschedule(["1"], delay=-1), ValueError, "delay"),
        (lambda q: q.configure(max_rate="20"), ValueError, "such as '20/s'"),
        (lambda q: q.configure(max_rate=20), TypeError, "such as '20/s'"),
        (lambda q: q.configure(group_concurrency=0), ValueError, "1 or more"),
        (lambda q: q.schedule("s", b""), TypeError, "cron= or every="),
        (lambda q: q.schedule("s", b"", cron="daily"), ValueError, "no cron expression"),
        (lambda q: q.schedule("s", b"", every=0), ValueError, "at least"),
        (lambda q: q.schedule("s", b"", every=1, timezone="UTC"), ValueError, "no time zone"),
        (lambda q: q.schedule("s", bytes(70_000), every=1), coterie.TooLarge, "reference"),
    ],
)
def test_a_slip_is_refused_and_creates_no_queue(client, name, call, error, text):
    with pytest.raises(error, match=text):
        call(client.queue(name))
    assert client.queues(name) == []
