"""The Dramatiq row: one worker process with the default eight threads drains a backlog."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from ...clients.contrib.dramatiq import CoterieBroker
from .drain import Backlog


def actor_for(backlog: Backlog) -> dramatiq.Actor[[], None]:
    kind = RedisBroker if backlog.url.startswith("redis:") else CoterieBroker
    broker = kind(url=backlog.url)
    return dramatiq.actor(broker=broker, queue_name=backlog.queue)(backlog.counter())


def set_up_worker() -> None:
    dramatiq.set_broker(actor_for(Backlog.of_this_worker()).broker)


def consume_rate(url: str, seconds: float) -> float:
    backlog = Backlog.lasting(url, seconds)
    actor = actor_for(backlog)
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda _: actor.send(), range(backlog.size)))
    quiet = "--log-file=/dev/null"
    return backlog.drain_rate("dramatiq", f"{__name__}:set_up_worker", "--processes=1", quiet)
