"""`coterie bench cache`: what near lines, nodes and homes serve, and how often a line is there.

The law: no figure stands without its workload: keys, Zipf exponent, writes, caches, lines, batch;
a hit rate stands beside that of an ideal MESI for the same, a near hit beside the bare dict.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from typing import Any

import click

from ...clients.sync import Client
from ...nodes.admin.probe import NodeProbe
from ..clusters import described, served
from .cache_load import CacheLoad
from .load import LoadProcess
from .zipf import ideal_hit_rate

LINES = 100
TASKS = 2
"""Of each process of a mix: more of them wait for the same line when a write has taken it."""

WORKLOADS = ("near", "reads", "get_many", "writes", "mix")


def workloads(
    endpoints: list[str], seconds: float, keys: int, zipf: float, writes: Sequence[float],
    caches: int, only: Sequence[str],
) -> Iterator[tuple[str, list[CacheLoad], int]]:  # fmt: skip
    """(what it is, its processes, how many of them are counted)."""
    cache = f"bench/{time.time_ns()}"

    def load(role: Any, count: int, exponent: float = 0.0, **more: Any) -> CacheLoad:
        return CacheLoad(role, endpoints, cache, count, exponent, seconds, **more)

    few = 80  # fit the lines of a node
    wanted = only or WORKLOADS
    if "near" in wanted:
        yield "look-up in a plain dict, 1 thread", [load("dict", few)], 1
        yield "near hits, 1 thread", [load("near", few, lines=LINES)], 1
    if "reads" in wanted:
        yield "reads at a node, 64 tasks", [load("reads", few, tasks=64)], 1
    if "get_many" in wanted:
        text = "get_many of 32 at a node, 8 tasks (keys)"
        yield text, [load("get_many", few, tasks=8, batch=32)], 1
    if "writes" in wanted:
        sharers = [load("sharer", few, lines=LINES) for _ in range(2)]
        writer = load("writes", few, tasks=64, writes=1.0)
        yield "writes with two sharers, 64 tasks", [writer, *sharers], 1
    if "mix" in wanted:
        for part in writes:
            mixed = [
                load("mix", keys, zipf, tasks=TASKS, writes=part, lines=LINES, seed=seed)
                for seed in range(1, caches + 1)
            ]
            text = f"{keys} keys, Zipf {zipf:g}, {part:.0%} writes, {caches} near caches"
            yield f"{text} of {LINES} lines, {TASKS} tasks each", mixed, caches


def measured(name: str, loads: list[CacheLoad], counted: int) -> dict[str, Any]:
    """Run the processes over the same seconds; what those that count did."""
    with contextlib.ExitStack() as stack:
        processes = []
        for load in loads:
            process = LoadProcess(load, f"{__package__}.cache_load")
            stack.callback(process.end)
            process.expect("ready")
            processes.append(process)
        before = counted_by_nodes(loads[0].endpoints)
        for process in processes:
            process.go()
        clients_s = sum([float(process.expect("done")) for process in processes])
        after = counted_by_nodes(loads[0].endpoints)
        told = [json.loads(process.latencies()) for process in processes][:counted]
    load, seconds = loads[0], loads[0].seconds
    operations = sum(one["operations"] for one in told)
    found: dict[str, Any] = {
        "workload": name,
        "ops_per_s": round(operations / seconds),
        "cpu_s": {"clients": round(clients_s, 2), "nodes": round(after[0] - before[0], 2)},
    }
    if load.lines:
        hits = sum(one["hits"] for one in told)
        misses = {c: sum(one["misses"][c] for one in told) for c in told[0]["misses"]}
        reads = hits + sum(misses.values())
        found["hit_rate"] = round(hits / reads, 4) if reads else 0.0
        found["misses"] = misses
        found["stale"] = sum(one["stale"] for one in told)
        found["sampled"] = sum(one["sampled"] for one in told)
    if load.role == "mix":
        found["ideal_hit_rate"] = round(
            ideal_hit_rate(load.keys, load.zipf, load.writes, counted, load.lines), 4
        )
    if load.writes:
        written = after[1] - before[1]
        found["holders_per_write"] = round((after[2] - before[2]) / written, 2) if written else 0.0
        found["write_ms_p50"] = max(one["write_ms_p50"] for one in told)
        found["write_ms_p99"] = max(one["write_ms_p99"] for one in told)
    return found


def counted_by_nodes(endpoints: Sequence[str]) -> tuple[float, int, int]:
    """CPU seconds that the nodes have used, writes at homes, holders that had to let go first."""
    with NodeProbe() as asker:
        said = described(asker, endpoints).values()
    homes = [node["mesi"]["homes"] for node in said]
    return (
        sum(float(node["process"]["cpu_s"]) for node in said),
        sum(home["writes"] for home in homes),
        sum(home["invalidated"] for home in homes),
    )


def line(found: dict[str, Any]) -> str:
    """One measurement in words."""
    text = f"{found['workload']}: {found['ops_per_s']:,}/s"
    if "hit_rate" in found:
        text += f", {found['hit_rate']:.1%} hits"
    if "ideal_hit_rate" in found:
        text += f" (an ideal MESI: {found['ideal_hit_rate']:.1%})"
    if "write_ms_p50" in found:
        text += f", a write {found['write_ms_p50']:.1f} ms, p99 {found['write_ms_p99']:.1f}"
        text += f", {found['holders_per_write']:.1f} others held its line"
    if found.get("sampled"):
        text += f"; {found['stale']} of {found['sampled']} sampled hits stale"
    return text


def fill(endpoints: list[str], loads: Sequence[CacheLoad]) -> None:
    """Let there be a value for each key."""
    with Client(endpoints, name="bench") as client:
        cache = client.cache(loads[0].cache)
        cache.set_many({f"k{number}": b"v" * 64 for number in range(loads[0].keys)})


def empty(endpoints: list[str], name: str) -> None:
    with Client(endpoints, name="bench") as client:
        client.cache(name).clear()


@click.command()
@click.option("--seconds", default=5.0, show_default=True, type=click.FloatRange(0.1, 3600))
@click.option(
    "--keys",
    default=120,
    show_default=True,
    type=click.IntRange(1, 1_000_000),
    help="Keys of the mixed workload.",
)
@click.option(
    "--zipf", default=1.2, show_default=True, type=click.FloatRange(0, 5), help="Its Zipf exponent."
)
@click.option(
    "--writes",
    multiple=True,
    default=(0.02, 0.05),
    show_default=True,
    type=click.FloatRange(0, 1),
    help="The part of its operations that write.",
)
@click.option(
    "--caches",
    default=3,
    show_default=True,
    type=click.IntRange(1, 64),
    help="Processes with a near cache each.",
)
@click.option("--only", multiple=True, type=click.Choice(WORKLOADS), help="May be repeated.")
@click.option(
    "--endpoints",
    envvar="COTERIE_ENDPOINTS",
    help="A running cluster; without it one is started for the run.",
)
@click.option(
    "--store",
    default="embedded",
    show_default=True,
    help="Of the cluster that is started: embedded, or redis://…",
)
@click.option(
    "--durability",
    default="fsync",
    show_default=True,
    type=click.Choice(["fsync", "relaxed"]),
    help="Of that cluster.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def cache(
    seconds: float, keys: int, zipf: float, writes: tuple[float, ...], caches: int,
    only: tuple[str, ...], endpoints: str | None, store: str, durability: str, as_json: bool,
) -> None:  # fmt: skip
    """Caches: near hits beside a plain dict, reads at a node, get_many, writes that two others
    share, and a mix of reads and writes by several near caches."""
    runs = []
    with served(endpoints, durability, store) as addresses:
        for name, loads, counted in workloads(addresses, seconds, keys, zipf, writes, caches, only):
            fill(addresses, loads)
            found = measured(name, loads, counted)
            empty(addresses, loads[0].cache)
            runs.append(found)
            if not as_json:
                click.echo(line(found))
    if as_json:
        click.echo(json.dumps({"store": store, "durability": durability, "runs": runs}))
    else:
        click.echo(f"values of 64 bytes; store {store}, {durability}; clients on the same machine")
