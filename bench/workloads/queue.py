"""`coterie bench queue`: put throughput and put-to-ack latency.

Each workload starts with empty queues. At a fixed rate, latency counts from the scheduled put.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import click

from ...clients.sync import Client
from .. import options
from ..clusters import cluster_endpoints, read_counters
from ..figures import Figures, Recorder, table
from ..processes import (
    run_together,
    started,
)
from .queue_load import QueueLoad

MANY = 256
WINDOW = 256
BATCHES = 8
HANDLERS = 1_024
"""Messages that a consumer handles at once."""

Workload = tuple[str, list[QueueLoad]]

WORKLOADS = ("one", "window", "many", "end_to_end", "taken_many", "all_many", "paced")


def workloads(
    endpoints: list[str], queues: int, seconds: float, body: int, rate: float, only: Sequence[str]
) -> Iterator[Workload]:
    """Each workload and its processes; the last process is the one that is measured."""
    names = [f"bench/{time.time_ns()}/{number}" for number in range(queues)]
    on = "1 queue" if queues == 1 else f"{queues} queues"

    def load(role: Any, tasks: int, **more: Any) -> QueueLoad:
        return QueueLoad(role, endpoints, names, tasks, seconds, body, **more)

    consumer = load("consume", HANDLERS, waits=True)
    consumer_of_many = load("consume", max(BATCHES, 2 * queues), batch=MANY, waits=True)
    found: dict[str, Workload] = {
        "one": (f"put, one at a time, {on}", [load("put", 1)]),
        "window": (f"put, {WINDOW} under way, {on}", [load("put", WINDOW)]),
        "many": (
            f"put_many of {MANY}, {BATCHES} under way, {on}",
            [load("put_many", max(BATCHES, queues), batch=MANY)],
        ),
        "end_to_end": (
            f"put to ack, {WINDOW} puts and {HANDLERS:,} acks under way, {on}",
            [load("put", WINDOW, waits=True), consumer],
        ),
        "taken_many": (
            f"put to ack, {2 * WINDOW} puts under way, get_many and ack_many of {MANY}, {on}",
            [load("put", 2 * WINDOW, waits=True), consumer_of_many],
        ),
        "all_many": (
            f"put to ack, put_many, get_many and ack_many of {MANY}, {on}",
            [load("put_many", max(BATCHES, queues), batch=MANY, waits=True), consumer_of_many],
        ),
        "paced": (
            f"put to ack, {rate:,.0f}/s, {on}",
            [load("put_paced", 4_096, rate=rate, waits=True), consumer],
        ),
    }
    for kind in only or WORKLOADS:
        yield found[kind]


def measured(workload: Workload) -> Figures:
    """Run a workload and return the figures of its last process."""
    name, loads = workload
    recorder = Recorder()
    with started(QueueLoad.__module__, loads[::-1], in_order=True) as processes:  # consumers first
        before = read_counters(loads[0].endpoints)
        clients_s = run_together(processes)
        after = read_counters(loads[0].endpoints)
        if loads[-1].role == "consume":
            processes[0].go()
        recorder.merge(processes[0].output())
    used = after.cpu_since(before)
    last = loads[-1]
    figures = recorder.figures(
        name, last.tasks, last.seconds, before.durability, {**used, "clients": clients_s}
    )
    messages = figures.operations * (last.batch if last.role == "put_many" else 1)
    return replace(figures, operations=messages, ops_per_s=round(messages / last.seconds, 1))


def delete(endpoints: list[str], names: Sequence[str]) -> None:
    with Client(endpoints, name="bench") as client:
        for name in names:
            client.queue(name).delete()


def format_results(figures: Sequence[Figures], body: int, as_json: bool) -> str:
    if as_json:
        return json.dumps({"body_bytes": body, "runs": [each.as_dict() for each in figures]})
    note = (
        f"bodies of {body} bytes; ops are messages; producers and consumers are a process each, "
        "on the machine of the nodes"
    )
    return f"{table(figures)}\n{note}"


@click.command()
@options.seconds
@options.integer("--queues", (1, 12), 1, 1000, "Number of queues; may be repeated.")
@options.integer("--body", 100, 8, 1024 * 1024, "Message size in bytes.")
@options.real("--rate", 5_000.0, 1, None, "Messages per second in the paced workload.")
@options.only(WORKLOADS)
@options.endpoints
@options.durability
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
            for workload in workloads(addresses, count, seconds, body, rate, only):
                try:
                    run = measured(workload)
                finally:
                    delete(addresses, workload[1][0].queues)
                figures.append(run)
                if not as_json:
                    click.echo(f"{run.name}: {run.ops_per_s:,.0f}/s ({run.durability})", err=True)
    click.echo(format_results(figures, body, as_json))
