"""Clients across forks, pickling, event loops, garbage collection and a replaced cluster."""

import asyncio
import json
import pickle
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import DEADLINE_S, ended, until, user_program

pytestmark = pytest.mark.slow


def test_objects_that_outlive_their_modules_end_without_an_error(cluster, name):
    source = f"""
queue = c.queue({name!r})
queue.put(b"job")
messages = iter(queue)
next(messages).ack()
os.kept = c, messages, c.topic({name!r}).subscribe()  # Python clears `os` after coterie's modules.
sys.kept = dict(sys.modules)  # It clears only modules that something still refers to.
"""
    code, _, errors = ended(user_program(cluster.endpoints, source))
    assert code == 0 and "Exception ignored" not in errors, errors


@pytest.mark.parametrize("kind", [coterie.Client, coterie.AsyncClient])
def test_named_objects_can_be_pickled(kind):
    client = kind("tcp://127.0.0.1:1", name="web")
    methods = ("rlock", "lock", "semaphore", "event", "election", "fence", "queue")
    objects = [getattr(client, method)("a") for method in methods]
    objects += [client.barrier("a", 2), client.condition(objects[1]), client.cache("a", codec=json)]
    copy, *copies = pickle.loads(pickle.dumps([client, *objects]))  # noqa: S301
    assert [(type(one), one.name) for one in copies] == [(type(one), "a") for one in objects]
    assert copy.name == "web" and copy.rlock("a") is copies[0] is not objects[0]


def test_grants_messages_and_transactions_cannot_be_pickled(client, name):
    client.queue(name).put(b"")
    with client.lock(name) as grant, client.queue(name).get() as message:
        for held in (grant, message, client.transaction()):
            with pytest.raises(TypeError, match="belongs to this process"):
                pickle.dumps(held)


def test_an_async_client_moves_from_loop_to_loop(cluster, client, name):
    moving, stopped = cluster.async_client(), asyncio.new_event_loop()
    lock = moving.lock(name)
    asyncio.run(lock.acquire())
    assert stopped.run_until_complete(lock.locked())
    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, lock.release()).result()

    async def share():
        await lock.acquire()
        with pytest.raises(coterie.CoterieError, match="one per loop"):
            await asyncio.to_thread(asyncio.run, lock.locked())

    stopped.run_until_complete(share())
    stopped.close()
    asyncio.run(moving.close())
    assert not client.lock(name).locked()


def test_entering_a_closed_client_reopens_it_with_its_objects(cluster, client, name):
    own = cluster.client()
    lock, rlock, queue = own.lock(name), own.rlock(f"{name}/r"), own.queue(name)
    cache, topic, grants = own.cache(name, near=10, write_back=True), own.topic(name), []
    for life in (b"1", b"2", b"3"):
        client.cache(name)["k"] = life
        with own, topic.subscribe() as messages:
            assert cache["k"] == cache["k"] == life
            assert all(grant.lost for grant in grants)
            assert lock.acquire(timeout=DEADLINE_S) and rlock.acquire(timeout=DEADLINE_S)
            grants.append(own.lock(f"{name}/g").__enter__())
            queue.put(life), topic.publish(life)
            with queue.get(timeout=DEADLINE_S) as message:
                assert message.body == messages.get(timeout=DEADLINE_S).body == life
            cache["dirty"] = b"first"
            cache["dirty"] = life
        assert not client.lock(name).locked() and client.cache(name)["dirty"] == life
        with pytest.raises(coterie.CoterieError, match="the client is closed"):
            cache.get("k")


def test_iteration_does_not_outlive_a_close(cluster, name):
    with cluster.client() as own:
        queue = own.queue(name)
        queue.put_many([b"1", b"2"])
        earlier = iter(queue)
        next(earlier).ack()
    later = iter(queue)
    with own:
        assert next(earlier, None) is None
        assert next(later).body == b"2"


def test_a_stream_ends_if_its_client_closes_before_the_first_read(cluster, name):
    with cluster.client() as own:
        streams = [
            own.topic(name).subscribe(),
            own.watch_locks(name),
            own.election(name).observe(),
            iter(own.queue(name)),
        ]
    assert [list(stream) for stream in streams] == [[]] * 4


def test_a_key_listing_raises_if_a_close_cuts_it_short(cluster, name):
    with cluster.client() as own:
        cache = own.cache(name)
        cache.update({f"k{number}": b"" for number in range(15_000)})  # over one round of pages
        listings = [iter(cache), cache.keys("k"), iter(cache.items()), iter(cache.values())]
        for listing in listings:
            next(listing)
        listings.append(cache.keys("k"))
    for listing in listings:
        with pytest.raises(coterie.CoterieError, match="closed"):
            list(listing)


def test_a_holder_from_before_a_close_does_not_release_anothers_permit(cluster, client, name):
    own = cluster.client()
    semaphore = own.semaphore(name, 1)
    with ThreadPoolExecutor(1) as earlier:
        with own:
            assert earlier.submit(semaphore.acquire).result()
        with own, semaphore:
            with pytest.raises(coterie.LockLost):
                earlier.submit(semaphore.release).result()
            assert client.semaphore(name, 1).locked()


def test_a_childs_thread_hands_its_permit_to_the_thread_that_forked(cluster, name):
    program = """
import os, threading
semaphore = c.semaphore(name, 2)
semaphore.acquire()
if not (pid := os.fork()):
    thread = threading.Thread(target=semaphore.acquire)
    thread.start(), thread.join()
    semaphore.release()
    print("locked:", semaphore.locked(), flush=True)
    os._exit(0)
os.waitpid(pid, 0)
"""
    code, output, errors = ended(user_program(cluster.endpoints, f"name = {name!r}{program}"))
    assert (code, output.strip()) == (0, "locked: False"), errors


def test_reopening_waits_for_a_close_that_is_under_way(cluster, name):
    async def main():
        own = cluster.async_client()
        await own.lock(name).acquire()
        closing = asyncio.create_task(own.close())
        await asyncio.sleep(0)
        async with own:
            assert await own.lock(name).acquire(blocking=False)
            await closing

    asyncio.run(main())


def test_a_replaced_cluster_fails_waits_and_serves_later_calls(caplog):
    handled, lost = [], threading.Event()
    with new_cluster(1) as own, ThreadPoolExecutor() as pool, own.client() as client:
        cache, lock, queue = client.cache("c", near=10), client.lock("a"), client.queue("q")
        reader = own.client()
        cache["k"] = reader.cache("c")["k"] = b"old"
        assert cache["k"] == b"old"
        queue.put(b"old")
        message = queue.get()
        lock.__enter__().on_lost(lost.set)
        waits = [pool.submit(wait) for wait in (queue.get, queue.join, client.lock("a").acquire)]
        client.queue("jobs").consume(handled.append)
        own.kill(0)
        shutil.rmtree(own.data_dir / "node1")
        own.restart(0)
        for wait in [*waits, pool.submit(reader.cache("c").get, "k")]:
            with pytest.raises(coterie.Unavailable, match="different cluster"):
                wait.result(DEADLINE_S)
        reader.close()
        assert lost.wait(DEADLINE_S) and "replaced or restored" in caplog.text
        assert cache.get("k") is None
        queue.put(b"new")
        queue.get()
        with pytest.raises(coterie.StaleLease, match="replaced"):
            message.ack()
        client.queue("jobs").put(b"")
        until(lambda: handled, "the consumer carries on")
