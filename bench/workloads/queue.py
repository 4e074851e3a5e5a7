"""`coterie bench queue`: put throughput and put-to-ack latency.

Each workload starts with empty queues. At a fixed rate, latency counts from the scheduled put.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from functools import partial

import click
import msgspec

from ...clients.sync import Client
from ..harness import options
from ..harness.clusters import cluster_endpoints
from ..harness.figures import Figures, report, table
from ..harness.runs import run_workers
from . import queue_load
from .queue_load import QueueLoad

MANY = 256
WINDOW = 256
BATCHES = 8
HANDLERS = 1_024
"""Messages that a consumer handles at once."""
PACED_IN_FLIGHT_MAX = 4_096

Workload = tuple[str, list[QueueLoad]]

WORKLOADS = ("one", "window", "many", "end_to_end", "taken_many", "all_many", "paced")


def workloads(
    endpoints: list[str], queues: int, seconds: float, body: int, rate: float, only: Sequence[str]
) -> Iterator[Workload]:
    """Each workload and its processes; the first process is the one that is measured."""
    names = [f"bench/{time.time_ns()}/{number}" for number in range(queues)]
    on = "1 queue" if queues == 1 else f"{queues} queues"
    load = partial(QueueLoad, endpoints=endpoints, queues=names, seconds=seconds, body_bytes=body)
    put = partial(load, role="put")
    put_many = partial(load, role="put_many", tasks=max(BATCHES, queues), batch=MANY)
    consumer = load(role="consume", tasks=HANDLERS, waits=True)
    consumer_of_many = load(role="consume", tasks=max(BATCHES, 2 * queues), batch=MANY, waits=True)
    found: dict[str, Workload] = {
        "one": (f"put, one at a time, {on}", [put(tasks=1)]),
        "window": (f"put, {WINDOW} under way, {on}", [put(tasks=WINDOW)]),
        "many": (f"put_many of {MANY}, {BATCHES} under way, {on}", [put_many()]),
        "end_to_end": (
            f"put to ack, {WINDOW} puts and {HANDLERS:,} acks under way, {on}",
            [consumer, put(tasks=WINDOW, waits=True)],
        ),
        "taken_many": (
            f"put to ack, {2 * WINDOW} puts under way, get_many and ack_many of {MANY}, {on}",
            [consumer_of_many, put(tasks=2 * WINDOW, waits=True)],
        ),
        "all_many": (
            f"put to ack, put_many, get_many and ack_many of {MANY}, {on}",
            [consumer_of_many, put_many(waits=True)],
        ),
        "paced": (
            f"put to ack, {rate:,.0f}/s, {on}",
            [consumer, load(role="put_paced", tasks=PACED_IN_FLIGHT_MAX, rate=rate, waits=True)],
        ),
    }
    for kind in only or WORKLOADS:
        yield found[kind]


def measure(name: str, loads: list[QueueLoad]) -> Figures:
    """Run a workload, delete its queues, and return the figures of its first process."""
    first = loads[0]
    try:
        figures = run_workers(queue_load.run, loads, in_order=True).figures(name, counted=1)
    finally:
        with Client(first.endpoints, name="bench") as client:
            for each in first.queues:
                client.queue(each).delete()
    messages = figures.operations * (first.batch if first.role == "put_many" else 1)
    rate = round(messages / first.seconds, 1)
    return msgspec.structs.replace(figures, operations=messages, ops_per_s=rate)


@click.command()
@options.seconds
@options.integer("--queues", (1, 12), 1, 1000, "Number of queues; may be repeated.")
@options.integer("--body", 100, 8, 1024 * 1024, "Message size in bytes.")
@options.real("--rate", 5_000.0, 1, None, "Messages per second in the paced workload.")
@options.only(WORKLOADS)
@options.endpoints
@options.durability
@options.one_leader
@options.secure
@options.as_json
def queue(
    queues: tuple[int, ...],
    seconds: float,
    body: int,
    rate: float,
    only: tuple[str, ...],
    endpoints: str | None,
    durability: str,
    secure: bool,
    as_json: bool,
) -> None:
    """Measure queues: puts (sequential, concurrent, batched) and put to ack (single, batched, at a
    fixed rate)."""
    figures: list[Figures] = []
    with cluster_endpoints(endpoints, durability, secure=secure) as addresses:
        for count in queues:
            for name, loads in workloads(addresses, count, seconds, body, rate, only):
                figures.append(run := measure(name, loads))
                if not as_json:
                    click.echo(f"{run.name}: {run.ops_per_s:,.0f}/s ({run.durability})", err=True)
    text = (
        f"{table(figures)}\nbodies of {body} bytes; ops are messages; producers and consumers are "
        "a process each, on the machine of the nodes"
    )
    report({"body_bytes": body, "runs": figures}, text, as_json)
