"""Producers and workers as processes: killed in a message, interrupted, forked, forgotten."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from types import FrameType

import pytest

import coterie

from support.processes import ended_after, line, until, user_program
from support.queue_traffic import counts

pytestmark = pytest.mark.slow

names = (f"queue-process/{number}" for number in count())


@pytest.fixture
def q(watcher: coterie.Client) -> coterie.Queue:
    """A queue nobody else uses; a message is leased for three seconds."""
    return watcher.queue(next(names), visibility=3.0)


@contextmanager
def program(
    cluster: coterie.LocalCluster, q: coterie.Queue, source: str
) -> Iterator[subprocess.Popen[str]]:
    """A user's program with a queue `q`. Killed at the end."""
    begin = f"q = c.queue({q.name!r}, visibility=3.0)\n"
    process = user_program(cluster.endpoints, begin + source)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


WORKER = """
for message in q:
    print(message.body.decode(), message.deliveries, flush=True)
    sys.stdin.readline()
    message.ack()
    print("done", flush=True)
"""


def test_a_worker_killed_in_a_message_hands_it_on(
    cluster: coterie.LocalCluster, q: coterie.Queue
) -> None:
    with program(cluster, q, WORKER) as one, program(cluster, q, WORKER) as two:
        until(lambda: q.stats()["consumers"] == 2, "both wait")
        q.put(b"work")
        until(lambda: q.stats()["leased"] == 1, "one of them has it")
        # Whoever has it says so; the other one waits.
        workers = [one, two]
        q.put(b"more")
        reported = [line(worker) for worker in workers]
        first = reported.index("work 1")
        assert reported[1 - first] == "more 1"
        workers[first].kill()
        other = workers[1 - first]
        assert other.stdin is not None
        other.stdin.write("\n")
        other.stdin.flush()
        assert line(other) == "done"
        assert line(other) == "work 2"
        other.stdin.write("\n")
        other.stdin.flush()
        assert line(other) == "done"
        until(lambda: counts(q) == (0, 0, 0, 0), "nothing is left")


def test_poison_ends_among_the_dead_letters_and_comes_back(
    cluster: coterie.LocalCluster, watcher: coterie.Client
) -> None:
    """Each message kills the worker that takes it."""
    q = watcher.queue(next(names), visibility=0.2, max_deliveries=2)
    ids = q.put_many([b"poison %d" % number for number in range(4)])
    source = "for message in q:\n    os._exit(1)\n"
    runs = 0
    while q.stats()["dead"] < 4:
        with program(cluster, q, source) as worker:
            until(lambda: worker.poll() is not None or q.stats()["dead"] == 4, "it dies of it")
        runs += 1
        assert runs <= 10
    dead = q.dead_letters()
    assert sorted(letter.id for letter in dead) == sorted(ids)
    assert {letter.deliveries for letter in dead} == {2}, "each was tried twice, no neighbour more"
    until(lambda: q.stats()["consumers"] == 0, "the leader misses the dead workers")
    assert q.redrive() == 4
    assert counts(q) == (4, 0, 0, 0)


def test_ctrl_c_in_a_get_leaves_nothing_leased(
    cluster: coterie.LocalCluster, q: coterie.Queue
) -> None:
    source = """
try:
    q.get()
except KeyboardInterrupt:
    print("interrupted", flush=True)
    sys.stdin.readline()
    print(q.get().body.decode(), flush=True)  # the client is as good as before
"""
    with program(cluster, q, source) as process:
        until(lambda: q.stats()["consumers"] == 1, "the program waits")
        process.send_signal(signal.SIGINT)
        assert line(process) == "interrupted"
        until(lambda: q.stats()["consumers"] == 0, "nobody waits any more")
        q.put(b"a")
        assert counts(q) == (1, 0, 0, 0)
        code, output, complaints = ended_after(process, "\n")
        assert (code, output) == (0, "a\n"), complaints


def test_no_ctrl_c_at_any_moment_loses_a_message(
    cluster: coterie.LocalCluster, watcher: coterie.Client
) -> None:
    """Signals strike get, body and ack. What was not acked comes again, uncounted, long before its
    visibility is over."""
    q = watcher.queue(next(names), visibility=600.0)
    source = """
interrupted, struck, armed = 0, False, False
def strike(number, frame):
    global struck, armed
    struck = True
    # Python 3.14 can skip `__exit__` right after `__enter__`: see test_switches.py.
    if armed and (sys.version_info[:2] != (3, 14) or frame.f_back):
        armed = False
        raise KeyboardInterrupt
signal.signal(signal.SIGINT, strike)
print("ready", flush=True)
while interrupted < 100:
    try:
        armed = True
        while not struck:
            with q.get() as message:
                pass
            q.put(message.body)
        armed = False
    except KeyboardInterrupt:
        pass
    struck = False
    interrupted += 1
    print(interrupted, flush=True)
signal.signal(signal.SIGINT, signal.SIG_IGN)
sys.stdin.readline()
"""
    q.put_many([b"%d" % number for number in range(400)])
    with program(cluster, q, source) as process:
        assert line(process) == "ready"
        pauses = random.Random(1)
        for number in range(1, 101):
            end = time.monotonic() + pauses.random() * 0.008
            while time.monotonic() < end:
                pass
            process.send_signal(signal.SIGINT)
            reported = line(process)
            assert reported == str(number), process.communicate()
        until(lambda: not q.stats()["leased"], "nothing stays leased")
        stats = q.stats()
        assert stats["ready"] + stats["leased"] + stats["acked"] == stats["put"]
        assert stats["redelivered"] == 0
        code, _, complaints = ended_after(process, "\n")
        assert code == 0, complaints


def is_dropped(frame: FrameType | None) -> bool:
    """True within a `__del__`, out of which nothing is raised."""
    while frame is not None and frame.f_code.co_name != "__del__":
        frame = frame.f_back
    return frame is not None


@pytest.mark.parametrize("by", ["get", "with", "for"])
def test_an_interrupt_at_any_signal_check_leaves_nothing_leased(
    cluster: coterie.LocalCluster, watcher: coterie.Client, by: str
) -> None:
    """CPython runs a signal's handler at the start of a function and after a call of a C
    function."""
    q = watcher.queue(next(names), visibility=600.0)
    q.put(b"a")
    left = 0

    def strike(frame: FrameType, event: str, argument: object) -> None:
        nonlocal left
        file = frame.f_code.co_filename
        ours = "/clients/" in file
        if event not in ("call", "c_return") or not ours:
            return
        if is_dropped(frame):
            return
        left -= 1
        if left == 0:
            sys.setprofile(None)
            raise KeyboardInterrupt

    def take(mine: coterie.Queue) -> None:
        if by == "get":
            mine.get().release()
        elif by == "with":
            with mine.get() as message:
                message.release()
        else:
            for message in mine:
                message.release()
                break

    moment = 0
    with cluster.client() as client:
        mine = client.queue(q.name)
        take(mine)
        while left <= 0:
            moment += 1
            left = moment
            sys.setprofile(strike)
            try:
                take(mine)
            except KeyboardInterrupt:
                pass
            finally:
                sys.setprofile(None)
            until(lambda: counts(q) == (1, 0, 0, 0), f"nothing stays leased after {moment}")
    assert moment > 15
    assert q.get(timeout=10).deliveries == 1


@pytest.mark.parametrize(
    "source",
    [
        "for message in q:\n    message.ack()\n    if message.body == b'49': break\nsys.exit(0)",
        "r = iter(q)\nfor n in range(50): next(r).ack()\n",
        "it = iter(q)\nfor n in range(50): next(it).ack()\nc.close()\n",
    ],
    ids=["exit", "end", "close"],
)
def test_prefetched_messages_are_released_when_a_program_ends(
    cluster: coterie.LocalCluster, watcher: coterie.Client, source: str
) -> None:
    q = watcher.queue(next(names), visibility=600.0)
    q.put_many([b"%d" % number for number in range(100)])
    with program(cluster, q, source) as process:
        code, _, complaints = ended_after(process, "")
        assert code == 0, complaints
    until(lambda: counts(q) == (50, 0, 0, 0), "the rest is there, long before it is visible")
    assert q.get().deliveries == 1
