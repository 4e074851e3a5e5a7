"""`coterie bench jobs`: the cost of changing one job in a long queue, and a quiet tenant's wait.

Both queues are in one partition, and their calls alternate. So they see the same leader and load.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from itertools import count

import click
import msgspec

from ...clients.queues.queue import Queue
from ...clients.sync import Client
from ..harness import options
from ..harness.clusters import SETTLE_S, WAIT_S, temporary_cluster
from ..harness.figures import report

BODY = bytes(100)
DAY_S = 86_400
BATCH_MAX = 10_000
BUSY_JOBS = 3
"""The ready jobs of each busy tenant."""

CALLS: dict[str, Callable[[Queue, str], object]] = {
    "find": lambda queue, job: queue.find(job),
    "reschedule": lambda queue, job: queue.reschedule([job], delay=random.uniform(1, 2) * DAY_S),
    "cancel": lambda queue, job: queue.cancel([job]),
}


class Timing(msgspec.Struct, frozen=True):
    """The median time of a call in each queue."""

    short_ms: float
    long_ms: float
    ratio: float


class Jobs(msgspec.Struct, frozen=True):
    """`quiet_place` counts the starts from the quiet tenant's put up to its own."""

    short: int
    long: int
    groups: int
    calls: dict[str, Timing]
    quiet_place: int


def fill(queue: Queue, jobs: int, groups: int) -> list[str]:
    """Put delayed jobs into the groups, and return their ids."""
    ids: list[str] = []
    each = min(BATCH_MAX, max(1, jobs // groups))
    for number, done in enumerate(range(0, jobs, each)):
        bodies, delay_s = [BODY] * min(each, jobs - done), random.uniform(1, 2) * DAY_S
        ids += queue.put_many(bodies, delay=delay_s, group=f"tenant-{number % groups}")
    return ids


def time_calls(queues: dict[Queue, list[str]], samples: int) -> dict[str, Timing]:
    """`queues` has the short queue and then the long one, each with its ids."""
    timings = {}
    for name, call in CALLS.items():
        chosen = {queue: random.sample(ids, samples) for queue, ids in queues.items()}
        times: dict[Queue, list[float]] = {queue: [] for queue in queues}
        for sample in range(samples):
            for queue in random.sample(list(queues), len(queues)):
                began = time.perf_counter()
                if not call(queue, chosen[queue][sample]):
                    raise click.ClickException(f"{name} missed a job; see the nodes' logs")
                times[queue].append(time.perf_counter() - began)
        short_ms, long_ms = (statistics.median(one) * 1e3 for one in times.values())
        timings[name] = Timing(round(short_ms, 3), round(long_ms, 3), round(long_ms / short_ms, 2))
    return timings


def quiet_place(queue: Queue, groups: int) -> int:
    """Give every tenant a backlog, and count the starts until another tenant's only job."""
    for number in range(groups):
        queue.put_many([BODY] * BUSY_JOBS, group=f"tenant-{number}")
    quiet, started = queue.put(BODY, group="quiet"), 0
    while True:
        batch = queue.get_many(100, timeout=WAIT_S)
        ids = [message.id for message in sorted(batch, key=lambda message: message.token)]
        if quiet in ids:
            return started + ids.index(quiet) + 1
        started += len(batch)
        queue.ack_many(batch)


def measure(client: Client, short: int, long: int, groups: int, samples: int) -> Jobs:
    long_queue = client.queue("jobs")
    partition = long_queue.stats()["partition"]
    others = (client.queue(f"jobs-{number}") for number in count())
    short_queue = next(one for one in others if one.stats()["partition"] == partition)
    queues = {short_queue: fill(short_queue, short, groups)}
    queues[long_queue] = fill(long_queue, long, groups)
    time.sleep(SETTLE_S)
    calls = time_calls(queues, min(samples, short, long))
    return Jobs(short, long, groups, calls, quiet_place(long_queue, groups))


@click.command()
@options.integer("--long", 1_000_000, 1, None, "Delayed jobs in the long queue.")
@options.integer("--short", 1_000, 1, None, "Delayed jobs in the short queue.")
@options.integer("--groups", 10_000, 1, None, "Tenants that the jobs belong to.")
@options.integer("--samples", 300, 1, None, "Calls of each kind, in each queue.")
@options.durability
@options.as_json
def jobs(long: int, short: int, groups: int, samples: int, durability: str, as_json: bool) -> None:
    """Time find, reschedule and cancel in a short and a long queue.

    The command starts its own cluster. It then gives every tenant of the long queue a backlog, and
    shows how many jobs start before the only job of a further tenant.
    """
    with (
        temporary_cluster(durability) as cluster,
        cluster.client(name="bench", timeout=WAIT_S) as client,
    ):
        found = measure(client, short, long, groups, samples)
    report({"durability": durability, **msgspec.structs.asdict(found)}, describe(found), as_json)


def describe(found: Jobs) -> str:
    lines = [f"{found.short:,} and {found.long:,} delayed jobs, in up to {found.groups:,} groups"]
    lines += [
        f"{name}: {one.short_ms:.2f} ms and {one.long_ms:.2f} ms, a ratio of {one.ratio:.2f}"
        for name, one in found.calls.items()
    ]
    lines.append(f"a quiet tenant's job started as number {found.quiet_place:,}")
    return "\n".join(lines)
