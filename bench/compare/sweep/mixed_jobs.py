"""The row in which four workers drain a mix of instant, short and long jobs.

One worker joins late and one is killed. The figure is the time until every job has run, over that
of an ideal dispatcher. The job that the killed worker was running counts in neither.
"""

from __future__ import annotations

import contextlib
import heapq
import os
import random
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from ....clients.sync import Client
from ...harness.processes import Worker, expect_all
from ...harness.worker import Parent
from ..report import OURS

QUEUE = "mixed"
RUNS = [(1_000, 0.0)] * 3 + [(100, 0.015)] * 8 + [(2, 1.0)] * 6
"""The number and seconds of consecutive jobs. A burst of one kind misleads a prefetch estimate."""
JOINS_S, KILLED_S = 1.5, 3.0
PREFETCHES = (1, 100)
WAIT_S = 60.0
POLL_S = 0.01


class MixedLoad(msgspec.Struct):
    """`urls` are coterie's endpoints, or the URL of a RabbitMQ node to use with `prefetch`."""

    urls: Sequence[str]
    prefetch: int
    log: str


def durations(scale: float) -> list[float]:
    runs = random.Random(1).sample(RUNS, len(RUNS))
    return [seconds * scale for count, seconds in runs for _ in range(count)]


def ideal_s(jobs: Sequence[float], joins_s: float, killed_s: float) -> float:
    """Each job goes to the first idle worker, at no cost. The first worker is killed."""
    idle_at = [(0.0, 0), (0.0, 1), (0.0, 2), (joins_s, 3)]
    for seconds in jobs:
        at, worker = heapq.heappop(idle_at)
        if worker or at + seconds < killed_s:
            heapq.heappush(idle_at, (at + seconds, worker))
    return max(idle_at)[0]


def figures(system: Any, seconds: float) -> tuple[float, ...]:
    """Return one for each prefetch. coterie has no such setting, so its figures are the same."""
    if system.name == OURS:
        return (_time_over_ideal(system, seconds),) * len(PREFETCHES)
    return tuple(_time_over_ideal(system, seconds, prefetch) for prefetch in PREFETCHES)


def _time_over_ideal(system: Any, seconds: float, prefetch: int = 0) -> float:
    """Below a second, `seconds` scales all times down."""
    scale = min(1.0, seconds)
    jobs = durations(scale)
    bodies = [b"%d %f" % job for job in enumerate(jobs)]
    with system.filled_queue(QUEUE, bodies), contextlib.ExitStack() as stack:
        log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "log")
        log.touch()
        load = MixedLoad(system.urls(), prefetch, str(log))
        workers = [stack.enter_context(Worker(run, load)) for _ in range(4)]
        list(expect_all(workers, "ready"))
        began = time.monotonic()
        for worker in workers[:3]:
            worker.signal()
        time.sleep(JOINS_S * scale)
        workers[3].signal()
        time.sleep(max(0.0, began + KILLED_S * scale - time.monotonic()))
        workers[0].process.kill()
        _wait_for_jobs(log, len(jobs), workers[0].process.pid)
        return (time.monotonic() - began) / ideal_s(jobs, JOINS_S * scale, KILLED_S * scale)


def _wait_for_jobs(log: Path, count: int, killed: int) -> None:
    deadline = time.monotonic() + WAIT_S
    ended: set[bytes] = set()
    with log.open("rb") as lines:
        while len(ended) < count:
            if time.monotonic() > deadline:
                raise RuntimeError(f"{count - len(ended)} jobs did not run")
            time.sleep(POLL_S)
            for pid, event, job in map(bytes.split, lines):
                if event == b"end" or int(pid) == killed:
                    ended.add(job)


def run(load: MixedLoad, parent: Parent) -> None:
    log = os.open(load.log, os.O_WRONLY | os.O_APPEND)

    def work(body: bytes) -> None:
        job, seconds = body.split()
        os.write(log, b"%d start %s\n" % (os.getpid(), job))
        if float(seconds):
            time.sleep(float(seconds))
        os.write(log, b"%d end %s\n" % (os.getpid(), job))

    (_rabbitmq if load.urls[0].startswith("amqp:") else _coterie)(load, parent, work)


def _coterie(load: MixedLoad, parent: Parent, work: Callable[[bytes], None]) -> None:
    os.environ.pop("COTERIE_KEYS", None)  # the temporary cluster has none
    with Client(load.urls) as client:
        queue = client.queue(QUEUE)
        queue.qsize()  # connects
        parent.ready()
        with queue.consume(lambda message: work(message.body)):
            threading.Event().wait()


def _rabbitmq(load: MixedLoad, parent: Parent, work: Callable[[bytes], None]) -> None:
    import pika

    with pika.BlockingConnection(pika.URLParameters(load.urls[0])) as connection:
        channel: Any = connection.channel()
        channel.basic_qos(prefetch_count=load.prefetch)
        parent.ready()
        for method, _, body in channel.consume(QUEUE):
            work(body)
            channel.basic_ack(method.delivery_tag)
