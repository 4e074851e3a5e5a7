"""The rows in which many processes each make one call at a time, as the workers of gunicorn or
Celery do. No client can batch this load."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal

import msgspec

from ..harness.loops import WARM_UP_CALLS, Count, repeat, repeat_in_tasks
from ..harness.processes import Worker, expect_all
from ..harness.worker import Parent

PROCESSES = 16
QUEUE = "unread"
LOCK_TIMEOUT_S = 30
LEASE_S = 86_400

Kind = Literal["get", "set", "put", "lock"]
Repeat = Callable[[float], Count]
"""Repeats a call for that many seconds, and at least once."""


class ProcessLoad(msgspec.Struct):
    """`urls` are coterie's endpoints, or the URL of a rival."""

    kind: Kind
    urls: Sequence[str]
    number: int
    keys: int
    value: bytes
    seconds: float
    rounds: int

    def key(self) -> str:
        return f"key{random.randrange(self.keys)}"


@contextlib.contextmanager
def process_rates(
    kind: Kind, system: Any, keys: int, value: bytes, seconds: float, rounds: int
) -> Iterator[Callable[[], float]]:
    """Start the processes. Yield a function that runs a round, and returns the calls per second of
    all processes together."""

    def one_round() -> float:
        for worker in workers:
            worker.signal()
        return sum(map(float, expect_all(workers, "done")))

    load = partial(ProcessLoad, kind, system.urls(), keys=keys, value=value, seconds=seconds)
    with contextlib.ExitStack() as stack:
        loads = [load(number, rounds=rounds) for number in range(PROCESSES)]
        workers = [stack.enter_context(Worker(run, each)) for each in loads]
        list(expect_all(workers, "ready"))
        yield one_round
        for worker in workers:  # They close at the same time.
            worker.signal()
        calls = sum(worker.finish() for worker in workers)
    if kind == "put" and (held := system.delete_queue(QUEUE)) != calls:
        raise RuntimeError(f"the queue has {held} messages after {calls} puts")


def run(load: ProcessLoad, parent: Parent) -> int:
    """Return the number of calls."""
    with CLIENTS[load.urls[0].partition(":")[0]](load) as repeat_call:
        calls = sum(repeat_call(0).calls for _ in range(WARM_UP_CALLS))
        parent.ready()
        for _ in range(load.rounds):
            count = repeat_call(load.seconds)
            calls += count.calls
            print("done", count.per_s, flush=True)
            parent.wait()  # An early exit would take CPU from those that still run.
    return calls


def _blocking(load: ProcessLoad, store: Any, put: Callable[[], object], lock: Any) -> Repeat:
    def acquire_and_release() -> None:
        _check(lock.acquire())
        lock.release()

    calls: Mapping[Kind, Callable[[], object]] = {
        "get": lambda: _check(store.get(load.key()) == load.value),
        "set": lambda: _check(store.set(load.key(), load.value)),
        "put": put,
        "lock": acquire_and_release,
    }
    return partial(repeat, calls[load.kind])


def _check(has_succeeded: object) -> None:
    if not has_succeeded:
        raise RuntimeError("a call had the wrong result")


@contextlib.contextmanager
def _coterie(load: ProcessLoad) -> Iterator[Repeat]:
    from ...clients.sync import Client

    os.environ.pop("COTERIE_KEYS", None)  # the temporary cluster has none
    with Client(load.urls) as client:
        put = partial(client.queue(QUEUE).put, load.value)
        yield _blocking(load, client.cache("bench"), put, client.lock(f"lock{load.number}"))


@contextlib.contextmanager
def _redis(load: ProcessLoad) -> Iterator[Repeat]:
    import redis

    with redis.Redis.from_url(load.urls[0]) as client:
        put = partial(client.xadd, QUEUE, {"body": load.value})
        yield _blocking(load, client, put, client.lock(f"lock{load.number}", LOCK_TIMEOUT_S))


@contextlib.contextmanager
def _rabbitmq(load: ProcessLoad) -> Iterator[Repeat]:
    import pika

    with pika.BlockingConnection(pika.URLParameters(load.urls[0])) as connection:
        channel: Any = connection.channel()
        channel.confirm_delivery()
        persistent = pika.BasicProperties(delivery_mode=2)
        yield partial(repeat, partial(channel.basic_publish, "", QUEUE, load.value, persistent))


@contextlib.contextmanager
def _etcd(load: ProcessLoad) -> Iterator[Repeat]:
    from .etcd_client import acquire_and_release, client_for

    async def get() -> None:
        _check((await client.get(load.key().encode())).value == load.value)

    with asyncio.Runner() as runner:
        client = client_for(load.urls[0])
        lease = runner.run(client.lease(LEASE_S))
        calls: Mapping[Kind, Callable[[], Any]] = {
            "get": get,
            "set": lambda: client.put(load.key().encode(), load.value),
            "lock": partial(acquire_and_release, client, b"lock%d" % load.number, lease),
        }
        yield lambda seconds: runner.run(repeat_in_tasks([calls[load.kind]], seconds))
        runner.run(client.close())


CLIENTS = {"tcp": _coterie, "redis": _redis, "amqp": _rabbitmq, "etcd": _etcd}
"""By the scheme of the system's URLs."""
