"""Every feature at a round trip of 150 ms, between the nodes and from each client to them."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import coterie

from support.http_client import http_request
from support.processes import until
from support.slow_links import TOKEN, SlowCluster

pytestmark = pytest.mark.slow

HEADERS = {"Authorization": f"Bearer {TOKEN}"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SlowCluster(tmp_path_factory.mktemp("slow"), 0.15) as cluster:
        with client(cluster, timeout=60) as c:
            c.cache("warm").set_many({f"k{n}": b"v" for n in range(100)})
        yield cluster


def client(cluster, **options):
    return coterie.Client(cluster.endpoints[0], **{"keys": cluster.keys, "timeout": 15, **options})


def at_once(*checks):
    """Run the checks in threads, since they mostly wait."""
    with ThreadPoolExecutor(len(checks)) as pool:
        errors = [future.exception() for future in [pool.submit(one) for one in checks]]
    if any(errors):
        raise BaseExceptionGroup("on slow links", [error for error in errors if error])


def together(cluster, *checks):
    """Run the checks at once, each with two new clients."""

    def run(check):
        with client(cluster) as a, client(cluster) as b:
            check(a, b)

    at_once(*[partial(run, one) for one in checks])


def in_background(function, *arguments):
    pool = ThreadPoolExecutor(1)
    try:
        return pool.submit(function, *arguments)
    finally:
        pool.shutdown(wait=False)


def test_locks_and_coordination_work_over_slow_links(cluster):
    def locks(a, b):
        first, second = a.lock("l"), b.lock("l")
        assert first.acquire(blocking=False)
        assert not second.acquire(timeout=0.5)
        assert not a.locks("l")[0].waiters
        waiting = in_background(second.acquire)
        first.release()
        assert waiting.result(30)
        b.close()
        assert first.acquire(blocking=False)

    def no_waiting(a, b):
        assert a.lock("free").acquire(timeout=0)
        assert a.semaphore("free").acquire(timeout=0)
        a.event("set").set()
        assert a.event("set").wait(0)

    def deadlock(a, b):
        older, younger = a.transaction(), b.transaction()
        older.lock("x")
        younger.lock("y")
        waiting = in_background(older.lock, "y")
        with pytest.raises(coterie.Deadlock):
            younger.lock("x")
        assert waiting.result(30)
        older.commit()

    def coordination(a, b):
        waiting = in_background(a.barrier("b", 2).wait)
        assert {b.barrier("b", 2).wait(), waiting.result(30)} == {0, 1}
        with pytest.raises(coterie.BrokenBarrier):
            a.barrier("b", 2).wait(3)
        grant = a.election("e").campaign(b"a")
        assert next(b.election("e").observe()).token == grant.token
        b.fence("f").check(grant.token)
        condition = a.condition(a.lock("c"))
        with condition:
            assert not condition.wait(0.1)

    def status(a, b):
        until(lambda: [node["answers"] for node in a.status()["nodes"]] == [True] * 3, "responses")

    together(cluster, locks, no_waiting, deadlock, coordination, status)


def test_queues_and_caches_work_over_slow_links(cluster):
    def polling(a, b):
        a.queue("polled").put_many([b"1", b"2", b"3"])
        queue = b.queue("polled")
        for body, timeout in (b"1", 0), (b"2", 2):
            with queue.get(timeout=timeout) as message:
                assert (message.body, message.deliveries) == (body, 1)
        queue.get_nowait().ack()
        with pytest.raises(coterie.Empty):
            queue.get_nowait()
        queue.join()

    def consuming(a, b):
        seen = []

        def work(message):
            if message.body == b"0":
                expired_at = time.monotonic() + 3
                until(lambda: time.monotonic() > expired_at, "an unextended lease has expired")
            seen.append((message.body, message.deliveries))

        bodies = [b"%d" % n for n in range(50)]
        with b.queue("work", visibility=2).consume(work, concurrency=4):
            a.queue("work").put_many(bodies)
            a.queue("work").join()
        assert sorted(seen) == sorted((body, 1) for body in bodies)

    def mode(name, **options):
        def check(a, b):
            near, far = a.cache(name, near=10, **options), b.cache(name)
            for value in b"1", b"2":
                near["k"] = value
                assert far["k"] == value
                far["k"] = value * 2
                assert near["k"] == value * 2
            assert far.incr("n") == 1
            assert near.get_many(["k", "n"]) == {"k": b"22", "n": b"1"}
            assert far.clear() == 2
            assert near.get("k") is None

        return check

    def write_back(a, b):
        cache = a.cache("progress", near=10, write_back=True)
        for n in range(10):
            cache.set("k", b"%d" % n)
            if n % 5 == 4:
                assert b.cache("progress")["k"] == b"%d" % n
            elif n % 5 == 2:
                until(lambda: not a._driver.plugins["mesi"].has_dirty_lines(), "the write-back")
        cache.flush()

    def bounded(a, b):
        b.cache("bounded")["k"] = b"v"
        assert a.cache("bounded", near=10, consistency="bounded")["k"] == b"v"
        assert a.cache("bounded", consistency="bounded")["k"] == b"v"
        assert a.cache("bounded").memoize()(abs)(-1) == 1

    together(
        cluster,
        polling,
        consuming,
        mode("durable", durable=True),
        mode("volatile", durable=False),
        mode("evicting", max_bytes=1 << 20),
        mode("volatile-write-back", durable=False, write_back=True),
        write_back,
        bounded,
    )


def test_http_and_commands_work_over_slow_links(cluster):
    def call(node, method, path, body=None):
        reply = http_request(cluster.http[node], method, path, body, headers=HEADERS)
        assert reply.status < 300, (path, reply)
        return reply

    def http(node):
        name = f"h{node}"
        until(lambda: call(node, "GET", "/health").json["answering"] == 3, "three responses")
        held = call(node, "POST", f"/lock/{name}", {"timeout": 0}).json
        call(0, "DELETE", f"/lock/{name}?session={held['session']}&token={held['token']}")
        call(node, "PUT", f"/cache/{name}/k", b"%d" % node)
        assert call(0, "GET", f"/cache/{name}/k").body == b"%d" % node
        call(node, "POST", f"/queue/{name}", b"job")
        assert b"job" in call(node, "POST", f"/queue/{name}/receive", {}).body

    def status():
        def all_well():
            status = json.loads(cluster.run("status", "--json"))
            answers = [node["answers"] for node in status["nodes"]]
            return answers == [True] * 3 and not status["problems"]

        # A busy node may miss one sample. Timeouts too short for the link would spoil all of them.
        until(all_well, "a status without problems", 60)
        until(lambda: "silent" not in cluster.run("top"), "all nodes in top", 60)

    def backup():
        cluster.run("snapshot", "save", "backup")
        cluster.run("snapshot", "verify", "backup")

    def lock_and_cache():
        cluster.run("lock", "command", "--timeout", "10", "--", "true")
        assert "n2" in cluster.run("cache", "stats", "warm")

    def queue():
        cluster.run("queue", "put", "command", "job")
        assert "job" in cluster.run("queue", "get", "command")

    def users():
        cluster.run("user", "add", "web", "--allow", "cache:web:write", "--out", "web.key")
        with client(cluster, keys=cluster.directory / "web.key") as c:
            c.cache("web").set_many({f"k{n}": b"v" for n in range(30)})
            cluster.run("user", "remove", "web")
            with pytest.raises(coterie.PermissionDenied):
                until(lambda: not c.cache("web").get("k0"), "the removal")

    at_once(status, backup, lock_and_cache, queue, users, *[partial(http, n) for n in range(3)])


def test_membership_changes_over_slow_links(cluster):
    join = cluster.endpoints[0].removeprefix("tcp://")
    with cluster.node(3, "--join", join):
        until(lambda: "n3" in cluster.run("member", "ls"), "the new member", 60)
        cluster.run("member", "wait")
        cluster.run("leader", "transfer", "n1")
        cluster.run("member", "remove", "n3", "--wait")
    with client(cluster) as c:
        assert len(c.cache("warm")) == 100
