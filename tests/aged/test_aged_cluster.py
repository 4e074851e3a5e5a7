"""Three default nodes with a year of data go through each routine fault without a failed call.

It records the memory and times for docs/sizing.md. `AGED_SCALE=0.01` runs it with 1 % of the data.
"""

import asyncio
import contextlib
import hashlib
import os
import re
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support import processes
from support.clusters import new_cluster
from support.ports import free_base

SCALE = float(os.environ.get("AGED_SCALE", "1"))
SESSIONS, DELAYED, DEAD, QUEUES = (int(SCALE * n) for n in (1_000_000, 2_000_000, 250_000, 5_000))
LONE_WRITES, WRITERS = SESSIONS // 2, 6
"""More writes than a restart may replay. So few writers seldom share an entry."""
BATCH, DAY_S, WAIT_S = 500, 86_400, 600
REMINDERS = [f"reminders-{n}" for n in range(4)]
IMPORTS = [f"imports-{n}" for n in range(5)]
KEPT_STATS = ("ready", "delayed", "leased", "dead", "bytes", "put")
LARGEST = {}


def session(number):
    """A key of 40 bytes and a value of 320."""
    key = hashlib.sha1(b"%d" % number).hexdigest()
    return key, key.encode() * 8


def task(number):
    return b"%010d" % number * 50


def batches(count):
    return [range(first, min(first + BATCH, count)) for first in range(0, count, BATCH)]


async def fill(cluster):
    async with cluster.async_client(timeout=60) as client:
        for batch in batches(QUEUES):
            await asyncio.gather(*(client.queue(f"tenant-{n}").put(task(n)) for n in batch))
        for number, batch in enumerate(batches(DEAD)):
            queue = client.queue(IMPORTS[number % len(IMPORTS)])
            left = len(await queue.put_many([task(n) for n in batch]))
            while left:
                messages = await queue.get_many(left, timeout=60)
                await asyncio.gather(*(one.reject(f"row {one.id} is invalid") for one in messages))
                left -= len(messages)
        for number, batch in enumerate(batches(DELAYED)):
            queue = client.queue(REMINDERS[number % len(REMINDERS)])
            delay_s = DAY_S + number * 7_919 % (29 * DAY_S)
            await queue.put_many([task(n) for n in batch], delay=delay_s)
        for batch in batches(SESSIONS):
            await client.cache("sessions").set_many(dict(map(session, batch)), ttl=14 * DAY_S)
        await asyncio.gather(*(write_alone(client, first) for first in range(WRITERS)))


async def write_alone(client, first):
    """End the log as a site's traffic does, with writes that are slower to replay than batches."""
    sessions = client.cache("sessions")
    for number in range(first, LONE_WRITES, WRITERS):
        await sessions.set(*session(number), ttl=14 * DAY_S)


def read_data(cluster):
    """Check every session, and return what must stay the same of the queues."""
    with cluster.client(timeout=60) as client:
        sessions = client.cache("sessions")
        assert sessions.size() == SESSIONS
        for batch in batches(SESSIONS):
            expected = dict(map(session, batch))
            assert sessions.get_many(list(expected)) == expected
            assert 13 * DAY_S < sessions.ttl(next(iter(expected))) <= 14 * DAY_S
        for n in range(QUEUES):
            assert [one.body for one in client.queue(f"tenant-{n}").peek(2)] == [task(n)]
        queues = [stats for stats in client.queues() if stats["name"] != "load"]
        totals = [sum(stats[key] for stats in queues) for key in ("ready", "delayed", "dead")]
        assert totals == [QUEUES, DELAYED, DEAD]
        letters = [one for name in IMPORTS for one in client.queue(name).dead_letters(BATCH)]
    counts = {stats["name"]: [stats[key] for key in KEPT_STATS] for stats in queues}
    return counts, [(one.id, one.body, one.reason) for one in letters]


class Load:
    """A client with the default timeouts. Its first failed call fails the test."""

    def __init__(self, client, pool):
        self.stopped = threading.Event()
        self._client = client
        self._times_s = []
        self._future = pool.submit(self._run)

    def _run(self):
        client, call = self._client, self._call
        jobs, lock, sessions = client.queue("load"), client.lock("load"), client.cache("sessions")
        number = 0
        while not self.stopped.wait(0.05):
            number += 1
            key, value = session(number % SESSIONS)
            assert call(lock.acquire, timeout=10)
            assert call(sessions.get, key) == value
            call(sessions.set, key, value, ttl=14 * DAY_S)
            assert call(client.cache("counters").incr, "rounds") == number
            call(jobs.put, task(number))
            message = call(jobs.get, timeout=10)
            assert message.body == task(number)
            call(message.ack)
            call(lock.release)

    def _call(self, function, *arguments, **options):
        began = time.monotonic()
        result = function(*arguments, **options)
        self._times_s.append(time.monotonic() - began)
        return result

    def check(self):
        """Wait for further calls, and print the slowest since the last check."""
        goal = len(self._times_s) + 200
        processes.until(lambda: len(self._times_s) > goal or self._future.done(), "calls", WAIT_S)
        if self._future.done():
            self._future.result()
        times_s, self._times_s = self._times_s, []
        show("  slowest call", 1000 * max(times_s), "ms")

    def finish(self):
        self.stopped.set()
        self._future.result()


def show(name, figure, unit):
    print(f"{name:<44}{figure:,.1f} {unit}", flush=True)
    LARGEST[name.strip()] = max(figure, LARGEST.get(name.strip(), 0))


@pytest.fixture(autouse=True)
def recorded(record_testsuite_property):
    yield
    for name, figure in LARGEST.items():
        record_testsuite_property(name, round(figure, 1))


@contextlib.contextmanager
def timed(name):
    began = time.monotonic()
    yield
    show(name, time.monotonic() - began, "s")


def show_space(cluster):
    """The most that any node uses."""
    statuses = "".join(Path(f"/proc/{cluster.pid(n)}/status").read_text() for n in range(3))
    for name, field in (("memory", "VmRSS"), ("peak memory", "VmHWM")):
        kib = max(map(int, re.findall(rf"{field}:\s+(\d+)", statuses)))
        show(f"  {name} per node", kib >> 10, "MiB")
    parts, nodes = ("log", "snapshots", "bodies"), cluster.data_dir.glob("node?")
    sizes = [[disk_bytes(node / part) for part in parts] for node in nodes]
    for position, part in enumerate(parts):
        show(f"  {part} per node", max(size[position] for size in sizes) >> 20, "MiB")
    show("  disk per node", max(map(sum, sizes)) >> 20, "MiB")


def disk_bytes(directory):
    size = 0
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):  # The node deletes files meanwhile.
            size += path.stat().st_size
    return size


def run(directory, *arguments):
    done = processes.coterie(*arguments, cwd=directory, deadline_s=2 * WAIT_S)
    assert done.returncode == 0, done.stdout + done.stderr


def operate(cluster, *arguments):
    run(cluster.data_dir, *arguments, "--endpoints", ",".join(cluster.endpoints))


def restart(cluster, node):
    cluster.restart(node)
    operate(cluster, "member", "wait", "--timeout", WAIT_S)


def go_through_faults(cluster, load):
    leader = cluster.leader()
    with timed("Leader killed, until the next one"):
        cluster.kill(leader)
        assert cluster.leader() != leader
    load.check()
    with timed("Its restart, until healthy"):
        restart(cluster, leader)
    load.check()
    with timed("Rolling restart"):
        for node in range(3):
            restart(cluster, node)
    load.check()
    show_space(cluster)
    lost = cluster.leader()
    cluster.kill(lost)
    shutil.rmtree(cluster.data_dir / f"node{lost + 1}")
    with timed("Refill of a lost disk"):
        restart(cluster, lost)
    load.check()
    show_space(cluster)


@pytest.mark.slow
@pytest.mark.timeout(3 * 3_600)
def test_an_aged_cluster_survives_faults_and_its_backup_restores(tmp_path):
    backup, restored = tmp_path / "backup", tmp_path / "restored"
    print(f"\n{SESSIONS:,} sessions, {DELAYED:,} delayed, {DEAD:,} dead, {QUEUES:,} queues")
    with new_cluster(3, data_dir=tmp_path / "data") as cluster:  # A failure leaves the logs there.
        with timed("Filling"):
            asyncio.run(fill(cluster))
        data = read_data(cluster)
        show_space(cluster)
        with cluster.client() as client, ThreadPoolExecutor(1) as pool:
            load = Load(client, pool)
            try:
                load.check()
                go_through_faults(cluster, load)
                with timed("Backup"):
                    operate(cluster, "snapshot", "save", backup)
                load.check()
            finally:
                load.finish()
        show("  size", backup.stat().st_size >> 20, "MiB")
        assert read_data(cluster) == data
    with timed("Restore"):
        run(tmp_path, "snapshot", "restore", backup, "--data", restored, "--port", free_base())
    with contextlib.closing(new_cluster(3, data_dir=restored)) as cluster:
        with timed("Start of all nodes, until healthy"):
            cluster.start()
            operate(cluster, "member", "wait", "--timeout", WAIT_S)
        assert read_data(cluster) == data
        show_space(cluster)
    shutil.rmtree(tmp_path)  # pytest would keep these gigabytes for several runs
