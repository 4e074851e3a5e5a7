"""`coterie bench queue`: what queues take, and how long a message is on its way.

The law: each figure names what was put at once, on how many queues, and under which durability. A
queue that was measured is deleted before the next. Where the rate is fixed, a message's time
counts from when it should have been put.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import click

from ...clients.sync import Client
from ..clusters import look, served
from ..figures import Figures, Recorder, table
from .load import LoadProcess
from .queue_load import QueueLoad

MANY = 256
WINDOW = 256
BATCHES = 8
HANDS = 1_024
"""Messages that a consumer handles at once."""

Look = Callable[[list[str]], Any]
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

    consumer = load("consume", HANDS, waits=True)
    consumer_of_many = load("consume", max(BATCHES, 2 * queues), batch=MANY, waits=True)
    found: dict[str, Workload] = {
        "one": (f"put, one at a time, {on}", [load("put", 1)]),
        "window": (f"put, {WINDOW} under way, {on}", [load("put", WINDOW)]),
        "many": (
            f"put_many of {MANY}, {BATCHES} under way, {on}",
            [load("put_many", max(BATCHES, queues), batch=MANY)],
        ),
        "end_to_end": (
            f"put to ack, {WINDOW} puts and {HANDS:,} acks under way, {on}",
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


def measured(workload: Workload, look: Look) -> Figures:
    """Run the processes of a workload over the same seconds; the figures of the last one."""
    name, loads = workload
    recorder = Recorder()
    with contextlib.ExitStack() as stack:
        processes = []
        for load in reversed(loads):  # consumers first
            process = LoadProcess(load, f"{__package__}.queue_load")
            stack.callback(process.end)
            process.expect("ready")
            processes.append(process)
        before = look(loads[0].endpoints)
        for process in processes:
            process.go()
        clients_s = sum([float(process.expect("done")) for process in processes])
        after = look(loads[0].endpoints)
        if loads[-1].role == "consume":
            processes[0].go()
        recorder.merge(processes[0].latencies())
    used = {node: cpu_s - before.cpu_s.get(node, 0.0) for node, cpu_s in after.cpu_s.items()}
    last = loads[-1]
    figures = recorder.figures(
        name, last.tasks, last.seconds, before.durability, {**used, "clients": clients_s}
    )
    messages = figures.operations * (last.batch if last.role == "put_many" else 1)
    return replace(figures, operations=messages, ops_per_s=round(messages / last.seconds, 1))


def run(
    endpoints: list[str],
    look: Look,
    *,
    on: Sequence[int],
    seconds: float,
    body: int,
    rate: float,
    only: Sequence[str],
) -> Iterator[Figures]:
    """The figures of every workload on so many queues."""
    for queues in on:
        for workload in workloads(endpoints, queues, seconds, body, rate, only):
            try:
                yield measured(workload, look)
            finally:
                delete(endpoints, workload[1][0].queues)


def delete(endpoints: list[str], names: Sequence[str]) -> None:
    """Delete the queues of a workload, with what is left in them."""
    with Client(endpoints, name="bench") as client:
        for name in names:
            client.queue(name).delete()


def told(figures: Sequence[Figures], body: int, as_json: bool) -> str:
    """The figures as a table, or as JSON."""
    if as_json:
        return json.dumps({"body_bytes": body, "runs": [each.as_dict() for each in figures]})
    note = (
        f"bodies of {body} bytes; ops are messages; producers and consumers are a process each, "
        "on the machine of the nodes"
    )
    return f"{table(figures)}\n{note}"


@click.command()
@click.option(
    "--seconds",
    default=5.0,
    show_default=True,
    type=click.FloatRange(0.1, 3600),
    help="How long to measure each.",
)
@click.option(
    "--queues",
    "on",
    multiple=True,
    default=(1, 12),
    show_default=True,
    type=click.IntRange(1, 1000),
    help="On how many queues; may be repeated.",
)
@click.option(
    "--body",
    default=100,
    show_default=True,
    type=click.IntRange(8, 1024 * 1024),
    help="Bytes of a message.",
)
@click.option(
    "--rate",
    default=5_000.0,
    show_default=True,
    type=click.FloatRange(1),
    help="Messages per second where the rate is fixed.",
)
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(WORKLOADS),
    help="Only this workload; may be repeated.",
)
@click.option(
    "--endpoints",
    envvar="COTERIE_ENDPOINTS",
    help="A running cluster; without it one is started for the run.",
)
@click.option(
    "--durability",
    default="fsync",
    show_default=True,
    type=click.Choice(["fsync", "relaxed"]),
    help="How the cluster that is started for the run writes its log.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def queue(
    on: tuple[int, ...],
    seconds: float,
    body: int,
    rate: float,
    only: tuple[str, ...],
    endpoints: str | None,
    durability: str,
    as_json: bool,
) -> None:
    """Queues: puts confirmed one at a time, 256 under way, in batches of 256; from put to ack as
    fast as it goes, one by one, taken many at a time or put so as well, and at a fixed rate."""

    figures: list[Figures] = []
    with served(endpoints, durability) as addresses:
        for each in run(addresses, look, on=on, seconds=seconds, body=body, rate=rate, only=only):
            figures.append(each)
            if not as_json:
                click.echo(f"{each.name}: {each.ops_per_s:,.0f}/s ({each.durability})", err=True)
    click.echo(told(figures, body, as_json))
