"""The jobs that the workers of every framework run in the tests. They report through files."""

import asyncio
import json
import multiprocessing
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

RETRIES = 3

app = None
"""In a worker, its framework's `App`."""


class Options(NamedTuple):
    """What an `App` is made of. A worker reads it from the environment."""

    url: str
    retries: int = RETRIES
    retry_delay_s: float = 0.01
    has_results: bool = True
    queues: int = 1
    processes: int = 2
    threads: int = 8
    time_limit_s: float = 0
    tasks: int = 1
    """How many jobs a taskiq worker with one thread takes on at once."""
    every_s: float = 0
    """The interval of the schedule "often", which runs `count(7)` in the group "cron"."""
    lacks: str = ""
    """The job that a worker of an older release does not know."""

    def schedules(self, task):
        entry = {"task": task, "args": [7], "every": self.every_s, "group": "cron"}
        return {"often": entry} if self.every_s else {}

    @classmethod
    def of_worker(cls):
        return cls(*json.loads(os.environ["APP_OPTIONS"]))


def note(name, value):
    with open(name, "a") as file:
        file.write(f"{value}\n")


def wait_before_ack():
    """Lets a test kill a worker whose job has counted in its group, but is not acked."""
    if Path("no-acks").exists():
        note("unacked", os.getpid())
        threading.Event().wait()


def wait_for_go():
    while not Path("go").exists():
        time.sleep(0.01)


def hold():
    note("started", os.getpid())
    wait_for_go()
    note("done", "held")
    return "held"


def count(number):
    """Stops at each number that has a file, so that a fault strikes in the middle of the run."""
    while Path(f"stop-{number // 1_000}").exists():
        time.sleep(0.01)
    note("done", number)
    return number


def nap(name):
    note("done", name)
    end = time.monotonic() + 0.02
    while time.monotonic() < end:
        time.sleep(0.005)


def clock(name):
    note("times", f"{name} {time.time()}")


def fail(name="", _ballast=""):
    note("tries", f"{name} {time.time()}")
    raise ValueError("boom")


def fail_once(value):
    if not Path("failed").exists():
        Path("failed").touch()
        raise ValueError("boom" * 500)
    return value


def large(size=2**20):
    note("done", "large")
    return "x" * size


def succeed_once():
    hold()
    Path("succeeded").touch(exist_ok=False)
    return "first"


def terminate_child():
    fork = multiprocessing.get_context("fork")
    started = fork.Event()
    child = fork.Process(target=lambda: (started.set(), threading.Event().wait()))
    child.start()
    started.wait()
    child.terminate()
    child.join(10)
    return child.exitcode


def crash():
    note("tries", os.getpid())
    os.kill(os.getpid(), signal.SIGKILL)


def send_when_told(number, in_thread):
    hold()
    if in_thread:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(app.send_from_job, "count", number).result()
    else:
        app.send_from_job("count", number)


async def send_from_task(number):
    note("started", os.getpid())
    await asyncio.to_thread(wait_for_go)
    await asyncio.create_task(app.send_from_task("count", number))


async def sleep():
    await asyncio.Event().wait()


async def block_loop():
    return hold()


async def neighbour(number):
    note("neighbours", number)
    await asyncio.to_thread(wait_for_go)


JOBS = (hold, count, fail, fail_once, large, crash, send_when_told, succeed_once, terminate_child)
JOBS += (nap, clock)
ASYNC_JOBS = (send_from_task, block_loop, neighbour, sleep)
