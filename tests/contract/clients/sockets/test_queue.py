"""Queues as a user meets them, against real nodes."""

from __future__ import annotations

import asyncio
import contextlib
import queue as standard
import threading
import time
from typing import Any

import pytest

import coterie

from support.fixtures import module_client  # noqa: F401
from support.processes import DEADLINE_S, until
from support.queue_traffic import counts


@pytest.fixture
def q(client: coterie.Client, name: str) -> coterie.Queue:
    return client.queue(name)


def test_a_message_is_delivered_with_its_metadata_and_acked_once(q: coterie.Queue) -> None:
    before = time.time()
    first = q.put(b"first", headers={"kind": "test"})
    second = q.put(b"second")
    assert int(second) > int(first)
    message = q.get(timeout=5)
    assert (message.body, message.id, message.deliveries) == (b"first", first, 1)
    assert message.headers == {"kind": "test"} and message.token > 0
    assert before - 1 <= message.enqueued_at <= time.time() + 1
    assert counts(q) == (1, 0, 1, 0)
    message.ack()
    with pytest.raises(coterie.StaleLease):
        message.ack()
    q.get().ack()
    assert counts(q) == (0, 0, 0, 0)
    assert q.name in repr(q) and message.id in repr(message)


def test_empty_and_full_are_those_of_the_standard_library(
    client: coterie.Client, name: str
) -> None:
    q = client.queue(name, max_length=1)
    with pytest.raises(standard.Empty):
        q.get_nowait()
    with pytest.raises(asyncio.QueueEmpty):
        q.get(timeout=0.01)
    with pytest.raises(coterie.Empty):
        q.get_many(3, timeout=0.01)
    assert q.empty() and not q.full()
    q.put_nowait(b"a")
    assert q.full() and not q.empty() and q.qsize() == 1
    with pytest.raises(standard.Full, match="is full"):
        q.put(b"b")
    with pytest.raises(asyncio.QueueFull):
        q.put_nowait(b"b")
    with pytest.raises(ValueError, match="non-negative"):
        q.get(timeout=-1)


def test_delivery_follows_priority_delay_ttl_and_groups(q: coterie.Queue) -> None:
    q.put(b"later", delay=600)
    q.put(b"low", priority=-5)
    q.put(b"high", priority=5)
    q.put(b"gone", ttl=0.05, priority=9)
    q.put(b"g1", group="g", priority=1)
    q.put(b"g2", group="g", priority=1)
    until(lambda: q.stats()["expired"] == 1, "the ttl is over")
    got = [q.get() for _ in range(3)]
    assert [message.body for message in got] == [b"high", b"g1", b"low"]
    assert q.stats()["delayed"] == 1
    q.put(b"soon", delay=0.1)
    assert q.get(timeout=5).body == b"soon"
    assert q.qsize() == 0, "g2 waits for g1"
    got[1].ack()
    assert q.get(timeout=5).body == b"g2"


def test_the_same_dedup_id_is_put_once(q: coterie.Queue) -> None:
    assert q.put(b"a", dedup_id="x") == q.put(b"a", dedup_id="x") != q.put(b"a", dedup_id="y")
    assert q.qsize() == 2 and q.stats()["duplicates"] == 1


def test_a_message_can_be_nacked_rejected_and_redriven(q: coterie.Queue) -> None:
    q.put(b"a")
    q.get().nack(delay=600)
    assert counts(q) == (0, 1, 0, 0)
    assert q.purge() == 1
    q.put(b"a")
    q.get().nack(delay=0.1)
    message = q.get(timeout=5)
    assert message.deliveries == 2
    message.release()
    message = q.get(timeout=5)
    assert message.deliveries == 2, "a release is not counted"
    message.extend(60)
    message.reject("unreadable")
    assert counts(q) == (0, 0, 0, 1)
    (dead,) = q.dead_letters()
    assert (dead.body, dead.reason, dead.deliveries) == (b"a", "unreadable", 2)
    assert q.redrive() == 1
    assert q.get().deliveries == 1


def test_a_message_not_settled_in_time_goes_to_another(
    client: coterie.Client, cluster: coterie.LocalCluster, name: str
) -> None:
    q = client.queue(name, visibility=0.3)
    q.put(b"a")
    late = q.get()
    q.configure(visibility=60.0)  # for who gets it next
    with cluster.client() as other:
        again = other.queue(name).get(timeout=10)
        assert again.deliveries == 2 and again.id == late.id and again.token > late.token
        for act in (late.ack, late.nack, late.release, late.reject, lambda: late.extend(5)):
            with pytest.raises(coterie.StaleLease):
                act()
        again.extend(60)
        again.ack()


def test_a_poison_message_is_isolated_and_groups_keep_their_order(
    client: coterie.Client, name: str
) -> None:
    q = client.queue(name, visibility=0.3, max_deliveries=6)
    q.put(b"poison", group="p")
    groups = {"p": [b"p1", b"p2"], "g": [b"g1", b"g2", b"g3"], None: [b"a", b"b", b"c"]}
    for group, members in groups.items():
        q.put_many(members, group=group)
    done: list[bytes] = []

    def work() -> bool:
        with contextlib.suppress(coterie.Empty, coterie.StaleLease):
            batch = q.get_many(10, timeout=0.1)
            if any(message.body == b"poison" for message in batch):
                until(lambda: not q.stats()["leased"], "the dead worker's leases expire")
                return False
            for message in batch:
                assert message.body != b"p1" or q.dead_letters()
                message.ack()
                done.append(message.body)
        return counts(q)[:3] == (0, 0, 0)

    until(work, "the queue is drained", 60)
    assert [(dead.body, dead.deliveries) for dead in q.dead_letters()] == [(b"poison", 6)]
    assert len(done) == 8
    for group in "pg":
        assert [body for body in done if body in groups[group]] == groups[group]


def test_too_many_deliveries_end_among_the_dead_letters(client: coterie.Client, name: str) -> None:
    q = client.queue(name, max_deliveries=3)
    ids = [q.put(b"poison %d" % number) for number in range(10)]
    for _ in range(30):
        q.get(timeout=5).nack()
    with pytest.raises(coterie.Empty):
        q.get_nowait()
    dead = q.dead_letters()
    assert sorted(letter.id for letter in dead) == sorted(ids)
    assert all("3 times" in letter.reason for letter in dead)
    assert q.redrive(ids[:4]) == 4
    assert q.redrive() == 6
    assert counts(q) == (10, 0, 0, 0)
    assert {q.get().deliveries for _ in range(10)} == {1}


def test_put_many_keeps_order_and_enforces_its_limits(q: coterie.Queue) -> None:
    ids = q.put_many(b"%d" % number for number in range(10_000))
    assert len(set(ids)) == 10_000
    got = q.get_many(700)
    assert [message.body for message in got] == [b"%d" % number for number in range(len(got))]
    assert q.purge() == 10_000 - len(got)
    assert len(q.put_many([bytes(1024 * 1024)] * 4)) == 4
    assert len(q.put_many([bytes(419)] * 10_000)) == 10_000
    with pytest.raises(coterie.TooLarge):
        q.put_many([b""] * 10_001)
    with pytest.raises(coterie.TooLarge):
        q.put_many([bytes(1024 * 1024)] * 5)
    with pytest.raises(coterie.TooLarge):
        q.put(bytes(1024 * 1024 + 1))
    assert q.put_many([]) == []
    q.delete()


def test_a_body_of_a_mebibyte_with_headers_is_delivered(q: coterie.Queue) -> None:
    body = bytes(range(256)) * 4096
    q.put(body, headers={str(number): "x" * 200 for number in range(64)})
    message = q.get()
    assert message.body == body and len(message.headers) == 64


def test_iteration_takes_all_and_gives_back_the_rest(q: coterie.Queue) -> None:
    q.put_many([b"%d" % number for number in range(300)])
    found = []
    for message in q:
        found.append(message.body)
        message.ack()
        if len(found) == 150:
            break
    assert found == [b"%d" % number for number in range(150)]
    until(lambda: counts(q) == (150, 0, 0, 0), "what was fetched ahead is given back")
    assert q.get().deliveries == 1


def test_iteration_ends_when_the_client_closes(cluster: coterie.LocalCluster, name: str) -> None:
    client = cluster.client()
    q = client.queue(name)
    q.put(b"a")
    found: list[bytes] = []
    began = threading.Event()

    def iterate() -> None:
        for message in q:
            found.append(message.body)
            message.ack()
            began.set()

    thread = threading.Thread(target=iterate)
    thread.start()
    assert began.wait(10)
    client.close()
    thread.join(10)
    assert not thread.is_alive() and found == [b"a"]
    with pytest.raises(coterie.CoterieError, match="closed"):
        q.put(b"b")
    assert list(q) == []


def test_a_consumer_handles_every_message_with_bounded_concurrency(q: coterie.Queue) -> None:
    seen: list[bytes] = []
    busy, most = 0, 0
    mutex = threading.Lock()

    def handle(message: coterie.Message) -> None:
        nonlocal busy, most
        with mutex:
            busy += 1
            most = max(most, busy)
        until(lambda: most > 1, "a second one is at work")
        with mutex:
            busy -= 1
            seen.append(message.body)

    with q.consume(handle, concurrency=4) as consumer:
        q.put_many([b"%d" % number for number in range(200)])
        q.join()
        assert isinstance(consumer, coterie.Consumer)
    assert sorted(seen) == sorted(b"%d" % number for number in range(200))
    assert 1 < most <= 4
    q.put(b"more")
    assert q.qsize() == 1, "it takes nothing any more"


def test_a_workers_failure_costs_its_message_a_delay_and_nothing_else(
    q: coterie.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures: list[Any] = []
    seen: list[tuple[bytes, int]] = []
    monkeypatch.setattr(threading, "excepthook", failures.append)

    @q.worker(concurrency=2)
    def work(message: coterie.Message) -> None:
        seen.append((message.body, message.deliveries))
        if message.body == b"bad" and message.deliveries == 1:
            raise ZeroDivisionError

    q.put(b"bad")
    q.put(b"good")
    until(lambda: (b"bad", 2) in seen, "it is tried again")
    q.join()
    work.stop()
    work.join()
    assert sorted(seen) == [(b"bad", 1), (b"bad", 2), (b"good", 1)]
    assert [failure.exc_type for failure in failures] == [ZeroDivisionError]
    assert work.handler is not None and callable(work)


@pytest.mark.slow
def test_a_running_handler_keeps_its_lease(client: coterie.Client, name: str) -> None:
    q = client.queue(name, visibility=2.5)
    deliveries: list[int] = []

    def handle(message: coterie.Message) -> None:
        deliveries.append(message.deliveries)
        end = time.monotonic() + 5.5
        until(lambda: time.monotonic() > end, "more than twice the visibility")

    with q.consume(handle, concurrency=2):
        q.put(b"long")
        q.join()
    assert deliveries == [1]


def test_a_full_queue_lets_puts_wait(client: coterie.Client, name: str) -> None:
    q = client.queue(name, max_length=2, on_full="block")
    q.put_many([b"0", b"1"])
    with pytest.raises(coterie.Full):
        q.put(b"2", timeout=0.5)
    threads = [threading.Thread(target=q.put, args=(b"%d" % n,)) for n in range(2, 12)]
    for thread in threads:
        thread.start()
    got = []
    for _ in range(12):
        message = q.get(timeout=10)
        got.append(message.body)
        message.ack()
    for thread in threads:
        thread.join(10)
    assert sorted(got) == sorted(b"%d" % n for n in range(12))


def test_drop_oldest_keeps_the_newest_messages(client: coterie.Client, name: str) -> None:
    q = client.queue(name, max_length=3, on_full="drop_oldest")
    for number in range(5):
        q.put(b"%d" % number)
    assert [message.body for message in q.get_many(5)] == [b"2", b"3", b"4"]
    assert q.stats()["dropped"] == 2


def test_settings_belong_to_the_queue_and_not_to_a_client(
    client: coterie.Client, name: str
) -> None:
    q = client.queue(name, visibility=7.5, max_length=10)
    assert q.stats()["put"] == 0, "to look does not make it"
    assert name not in [found["name"] for found in client.queues()]
    q.put(b"a")
    other = client.queue(name, visibility=99)
    assert other.stats()["settings"]["visibility"] == 7.5
    other.configure(max_deliveries=2, max_length=None)
    settings = q.stats()["settings"]
    assert (settings["visibility"], settings["max_deliveries"]) == (99, 2)
    assert settings["max_length"] is None and settings["on_full"] == "reject"
    with pytest.raises(TypeError, match="no setting 'speed'"):
        q.configure(speed=3)
    with pytest.raises(ValueError, match="on_full"):
        q.configure(on_full="explode")
    (found,) = [found for found in client.queues() if found["name"] == name]
    assert [one["name"] for one in client.queues(name)] == [name]
    with pytest.raises(TypeError):
        client.queues(5)
    assert found["partition"] in range(1, 13) and found["primary"].startswith("node")


def test_dead_letters_are_purged_or_expire(client: coterie.Client, name: str) -> None:
    q = client.queue(name, dead_retention=3_600)
    assert q.stats()["settings"]["dead_retention"] == 3_600
    q.put_many([b"purged", b"expired", b"good"])
    q.get(timeout=5).reject()
    assert q.purge(dead=True) == 1
    q.get(timeout=5).reject()
    client.queue(name).configure(max_length=9)
    assert q.stats()["settings"]["dead_retention"] == 3_600
    q.configure(dead_retention=0.01)
    until(lambda: q.stats()["expired"] == 1, "the expiry")
    q.configure(dead_retention=None)
    stats = q.stats()
    assert (stats["ready"], stats["dead"], stats["settings"]["dead_retention"]) == (1, 0, None)
    for bad in (0, -1, 1e9):
        with pytest.raises(ValueError, match="dead_retention"):
            q.configure(dead_retention=bad)


def test_a_queue_can_be_paused_peeked_purged_and_deleted(q: coterie.Queue) -> None:
    q.put_many([b"a", b"b", b"c"])
    assert [seen.body for seen in q.peek(2)] == [b"a", b"b"]
    q.pause()
    assert q.qsize() == 0 and q.stats()["paused"]
    with pytest.raises(coterie.Empty):
        q.get(timeout=0.1)
    q.resume()
    assert q.get().body == b"a"
    assert q.purge() == 2
    assert q.delete() and not q.delete()
    assert (q.purge(), q.redrive(), q.peek(), q.dead_letters()) == (0, 0, [], [])
    q.put(b"again")
    assert q.qsize() == 1


def test_task_done_acks_what_this_thread_got(q: coterie.Queue) -> None:
    q.put_many([b"a", b"b"])
    mine = q.get()
    others: list[coterie.Message] = []
    thread = threading.Thread(target=lambda: others.append(q.get()))
    thread.start()
    thread.join()
    q.task_done()
    with pytest.raises(ValueError, match="too many times"):
        q.task_done()
    with pytest.raises(coterie.StaleLease):
        mine.ack()
    others[0].ack()
    q.join()


def test_invalid_arguments_are_refused_before_sending(
    client: coterie.Client, q: coterie.Queue
) -> None:
    for bad in ("text", None, 5, {"a": 1}):
        with pytest.raises(TypeError):
            q.put(bad)  # type: ignore[arg-type]
    q.put(bytearray(b"a"))  # type: ignore[arg-type]
    q.put(memoryview(b"a"))  # type: ignore[arg-type]
    refused: list[dict[str, Any]] = [
        {"delay": -1}, {"ttl": 0}, {"priority": 128}, {"dedup_id": ""}, {"group": "x" * 256},
        {"delay": 2, "ttl": 1},
        {"delay": float("nan")},
    ]  # fmt: skip
    for more in refused:
        with pytest.raises(ValueError, match=r"must|has|not|add the delay"):
            q.put(b"a", **more)
    with pytest.raises(TypeError):
        q.put_many([b"a"], speed=3)  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="one message"):
        q.put_many([b"a", b"b"], dedup_id="x")
    with pytest.raises(coterie.TooLarge):
        q.put(b"a", headers={"x": "y" * 20_000})
    for settings in ({"visibility": 0}, {"max_deliveries": 0}, {"max_length": 0}, {"on_full": "?"}):
        with pytest.raises(ValueError, match=r"must|has|not|add the delay"):
            client.queue("fine", **settings)  # type: ignore[arg-type]
    for bad_name in ("", ".", "..", "a\nb", "x" * 256):
        with pytest.raises(coterie.BadName):
            client.queue(bad_name)
    assert q.qsize() == 2


def test_puts_from_many_threads_get_distinct_ids(q: coterie.Queue) -> None:
    ids: list[str] = []

    def put(number: int) -> None:
        for place in range(50):
            ids.append(q.put(b"%d/%d" % (number, place)))

    threads = [threading.Thread(target=put, args=(number,)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert len(set(ids)) == 1_000 == q.qsize()


def test_the_async_queue_serves_concurrent_tasks(cluster: coterie.LocalCluster, name: str) -> None:
    async def main() -> None:
        async with cluster.async_client() as client:
            q = client.queue(name)
            ids = await asyncio.gather(*[q.put(b"%d" % number) for number in range(1_000)])
            assert len(set(ids)) == 1_000
            seen: list[bytes] = []

            async def handle(message: coterie.AsyncMessage) -> None:
                await asyncio.sleep(0)
                seen.append(message.body)

            async with q.consume(handle, concurrency=50):
                await q.join()
            assert sorted(seen) == sorted(b"%d" % number for number in range(1_000))
            await q.put(b"a")
            async for message in q:
                async with message:
                    assert message.body == b"a"
                break
            await q.put(b"b")

            async def work() -> None:
                async with await q.get():
                    async with asyncio.timeout(0):  # of this alone, and so a failure of its own
                        await asyncio.Event().wait()

            async def stopped() -> None:
                async with await q.get():
                    task = asyncio.current_task()
                    assert task is not None and task.cancel()
                    await asyncio.Event().wait()

            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(stopped())
            assert (await q.get(timeout=10)).deliveries == 1
            await q.task_done()
            await q.put(b"c")
            with pytest.raises(TimeoutError):
                await work()
            assert (await q.get(timeout=10)).deliveries == 2
            await q.task_done()
            with pytest.raises(coterie.Empty):
                await q.get_nowait()

    asyncio.run(main())


def test_a_cancelled_get_leaves_its_message_to_others(
    cluster: coterie.LocalCluster, name: str
) -> None:
    async def main() -> None:
        async with cluster.async_client() as client, cluster.async_client() as other:
            q = client.queue(name)
            for number in range(100):
                getting = asyncio.create_task(q.get())
                putting = asyncio.create_task(other.queue(name).put(b"%d" % number))
                for _ in range(number % 10 * 30):
                    await asyncio.sleep(0)
                getting.cancel()
                await putting
                try:
                    message = await getting
                except asyncio.CancelledError:
                    message = await other.queue(name).get(timeout=10)
                assert (message.body, message.deliveries) == (b"%d" % number, 1)
                await message.ack()

    asyncio.run(main())


def test_a_refused_configure_does_not_create_the_queue(q: coterie.Queue) -> None:
    with pytest.raises(ValueError, match="on_full"):
        q.configure(on_full="ignore")
    assert not q.delete()


def test_two_clients_that_configure_at_once_lose_nothing(q: coterie.Queue) -> None:
    def change(name: str) -> None:
        for number in range(1, 21):
            q.configure(**{name: number})
            assert q.stats()["settings"][name] == number

    threads = [threading.Thread(target=change, args=(n,)) for n in ("max_length", "max_deliveries")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    settings = q.stats()["settings"]
    assert settings["max_length"] == settings["max_deliveries"] == 20


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_a_codec_decodes_bodies_and_survives_a_malformed_one(client, name, codec):
    jobs = client.queue(name, codec=codec, max_deliveries=1)
    jobs.put({"a": 1})
    jobs.put_many([None, "ü"])
    with pytest.raises(TypeError):
        jobs.put_many([1, object()])
    client.queue(name, max_deliveries=1).put(b"\xc1")
    assert [seen.body for seen in jobs.peek(9)] == [{"a": 1}, None, "ü", b"\xc1"]
    assert [jobs.get().body for _ in range(3)] == [{"a": 1}, None, "ü"]
    with pytest.raises(ValueError), next(iter(jobs)) as malformed:
        _ = malformed.body
    assert [seen.body for seen in jobs.dead_letters()] == [malformed.raw]


def test_a_refused_put_names_the_limit(client, name):
    jobs = client.queue(name, max_length=2, max_bytes=5_000, on_full="block")
    with pytest.raises(coterie.TooLarge, match="max_bytes=5000"):
        jobs.put(bytes(6_000))
    jobs.put_many([b"", b""])
    for timeout in (0, 0.2):
        with pytest.raises(coterie.Full, match="max_length=2"):
            jobs.put(b"", timeout=timeout)


def test_a_join_with_a_timeout_ends_alone(client):
    queue = client.queue("join-with-timeout")
    queue.join(timeout=0)
    queue.put(b"job")
    patient = threading.Thread(target=queue.join, args=(60,))
    patient.start()
    for timeout in (0, 0.05):
        with pytest.raises(coterie.Timeout, match="still has 1 message"):
            queue.join(timeout=timeout)
    with pytest.raises(ValueError, match="timeout"):
        queue.join(timeout=-1)
    assert patient.is_alive()
    queue.get().ack()
    patient.join(30)
    assert not patient.is_alive()
    queue.join(timeout=0)
