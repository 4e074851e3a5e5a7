"""`coterie bench cost`: the nodes' CPU per operation, and their memory per key."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence

import click
import msgspec

from ...clients.cli.common import Failed, WrongUsage
from ...nodes.local.cluster import NODES_MAX, LocalCluster
from ..harness import options
from ..harness.clusters import NODES, SETTLE_S, WAIT_S, largest_heap_bytes, temporary_cluster
from ..harness.figures import MEBIBYTE, report
from ..harness.runs import run_workers
from . import cost_load
from .cost_load import CACHE, CostLoad, Kind, key_name

KINDS: tuple[Kind, ...] = ("get", "set", "put", "lock")
PACED_TASKS = 32
"""Enough that a slow call does not delay the next one."""
FILL_BATCH_MAX = 1_000


class Usage(msgspec.Struct):
    """`items` are calls times the batch size. `cpu_ms` is that of all nodes per item, less the idle
    cost. The cores include the idle cost."""

    items: int
    nodes_cores: float
    busiest_cores: float
    cpu_ms: float = 0.0


class Cost(msgspec.Struct):
    """A heap is that of the largest node."""

    nodes: int
    durability: str
    keys: int
    body_bytes: int
    empty_heap_bytes: int
    heap_bytes_per_key: int
    idle: Usage
    operations: dict[str, Usage]


@click.command()
@options.only(KINDS)
@options.integer("--nodes", NODES, 1, NODES_MAX, "Nodes of the temporary cluster.")
@options.integer("--processes", 1, 1, 256, "Client processes, each with one call at a time.")
@options.real(
    "--rate", 0.0, 0, None, "Fixed calls per second, which may overlap; unlimited by default."
)
@options.integer("--batch", 1, 1, 10_000, "Items per get, set or put.")
@options.integer("--body", 100, 1, MEBIBYTE, "Size of a value or message in bytes.")
@options.integer("--keys", 10_000, 1, None, "Durable keys to store first.")
@options.integer("--queues", 1, 1, 1000, "Queues to spread the puts over.")
@options.seconds
@options.durability
@options.one_leader
@options.as_json
def cost(
    only: tuple[Kind, ...],
    nodes: int,
    processes: int,
    rate: float,
    batch: int,
    body: int,
    keys: int,
    queues: int,
    seconds: float,
    durability: str,
    as_json: bool,
) -> None:
    """Measure the nodes' CPU per operation, and their memory per key.

    An acquire and its release count as one operation. The memory is exact only with many keys.
    """
    if batch > keys:
        raise WrongUsage("--batch: a batch has distinct keys; raise --keys")
    with temporary_cluster(durability, nodes) as cluster:
        load = CostLoad(
            endpoints=cluster.endpoints,
            seconds=seconds,
            tasks=max(PACED_TASKS, processes) if rate else processes,
            rate=rate,
            keys=keys,
            queues=queues,
            batch=batch,
            body_bytes=body,
        )
        result = measure(cluster, load, processes, only or KINDS, durability)
    report(result, describe(result), as_json)


def measure(
    cluster: LocalCluster, load: CostLoad, processes: int, kinds: Sequence[Kind], durability: str
) -> Cost:
    time.sleep(min(SETTLE_S, load.seconds))
    idle = usage(load, processes)
    empty_heap_bytes = largest_heap_bytes(cluster)
    store_keys(cluster, load)
    time.sleep(min(SETTLE_S, load.seconds))
    added_bytes = largest_heap_bytes(cluster) - empty_heap_bytes
    operations: dict[str, Usage] = {}
    for kind in kinds:
        used = usage(msgspec.structs.replace(load, kind=kind), processes)
        if not used.items:
            raise Failed(f"no {kind} ended within {load.seconds:g} s; raise --seconds")
        added_s = (used.nodes_cores - idle.nodes_cores) * load.seconds
        used.cpu_ms = round(1000 * added_s / used.items, 5)
        operations[kind] = used
    return Cost(
        nodes=len(load.endpoints),
        durability=durability,
        keys=load.keys,
        body_bytes=load.body_bytes,
        empty_heap_bytes=empty_heap_bytes,
        heap_bytes_per_key=added_bytes // load.keys,
        idle=idle,
        operations=operations,
    )


def store_keys(cluster: LocalCluster, load: CostLoad) -> None:
    body = random.Random(1).randbytes(load.body_bytes)
    batch = min(FILL_BATCH_MAX, MEBIBYTE // load.body_bytes)
    with cluster.client(name="bench", timeout=WAIT_S) as client:
        cache = client.cache(CACHE)
        for first in range(0, load.keys, batch):
            numbers = range(first, min(first + batch, load.keys))
            cache.set_many(dict.fromkeys(map(key_name, numbers), body))


def usage(load: CostLoad, processes: int) -> Usage:
    run = run_workers(cost_load.run, load.split(processes))
    items_per_call = {"idle": 0, "lock": 1}.get(load.kind, load.batch)
    used_s = run.after.cpu_since(run.before).values()
    return Usage(
        items=run.figures(load.kind).operations * items_per_call,
        nodes_cores=round(sum(used_s) / load.seconds, 4),
        busiest_cores=round(max(used_s) / load.seconds, 4),
    )


def describe(result: Cost) -> str:
    lines = [
        f"{result.nodes} nodes, {result.durability}, {result.body_bytes:,} bytes per item",
        f"the largest heap: {result.empty_heap_bytes / MEBIBYTE:.0f} MiB when empty, and "
        f"{result.heap_bytes_per_key:,} bytes more for each of {result.keys:,} keys",
        f"idle: the nodes use {result.idle.nodes_cores:.2f} cores "
        f"(the busiest {result.idle.busiest_cores:.2f})",
    ]
    for kind, used in result.operations.items():
        lines.append(
            f"{kind}: {used.cpu_ms:.3f} ms of CPU for each of {used.items:,} items; "
            f"the busiest node uses {used.busiest_cores:.2f} cores"
        )
    return "\n".join(lines)
