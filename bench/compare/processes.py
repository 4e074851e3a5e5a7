"""The rows in which many processes each make one blocking call at a time, as the workers of
gunicorn or Celery do. No client can batch this load."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec

from ...clients.sync import Client
from ..harness.loops import repeat, warm_up
from ..harness.processes import Worker, expect_all
from ..harness.worker import Parent

PROCESSES = 16
LOCK_TIMEOUT_S = 30

Kind = Literal["get", "set", "put", "lock"]
Calls = Mapping[Kind, Callable[[], object]]


class ProcessLoad(msgspec.Struct):
    """`urls` are coterie's endpoints, or the URL of a Redis server."""

    kind: Kind
    urls: Sequence[str]
    number: int
    keys: int
    value: bytes
    seconds: float


def process_rate(kind: Kind, urls: Sequence[str], keys: int, value: bytes, seconds: float) -> float:
    """Return the calls per second of all processes together."""
    loads = [ProcessLoad(kind, urls, number, keys, value, seconds) for number in range(PROCESSES)]
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(Worker(run, load)) for load in loads]
        list(expect_all(workers, "ready"))
        for worker in workers:
            worker.signal()
        list(expect_all(workers, "done"))
        return float(sum(worker.finish() for worker in workers))


def run(load: ProcessLoad, parent: Parent) -> float:
    def key() -> str:
        return f"key{random.randrange(load.keys)}"

    connect = _redis if load.urls[0].startswith("redis:") else _coterie
    with connect(load, key) as calls:
        warm_up(calls[load.kind])
        parent.ready()
        count = repeat(calls[load.kind], load.seconds)
        parent.done()
        parent.wait()  # An early exit would take CPU from those that still run.
    return count.per_s


@contextlib.contextmanager
def _coterie(load: ProcessLoad, key: Callable[[], str]) -> Iterator[Calls]:
    os.environ.pop("COTERIE_KEYS", None)  # the temporary cluster has none
    with Client(load.urls) as client:
        cache, lock = client.cache("bench"), client.lock(f"lock{load.number}")
        queue = client.queue("unread")
        yield {
            "get": lambda: cache.get(key()),
            "set": lambda: cache.set(key(), load.value),
            "put": lambda: queue.put(load.value),
            "lock": lambda: _acquire_and_release(lock),
        }


@contextlib.contextmanager
def _redis(load: ProcessLoad, key: Callable[[], str]) -> Iterator[Calls]:
    import redis

    with redis.Redis.from_url(load.urls[0]) as client:
        lock = client.lock(f"lock{load.number}", timeout=LOCK_TIMEOUT_S)
        yield {
            "get": lambda: client.get(key()),
            "set": lambda: client.set(key(), load.value),
            "put": lambda: client.xadd("unread", {"body": load.value}),
            "lock": lambda: _acquire_and_release(lock),
        }


def _acquire_and_release(lock: Any) -> None:
    lock.acquire()
    lock.release()
