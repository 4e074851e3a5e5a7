"""`coterie bench cache`: throughput and hit rates.

Hit rates are compared with an ideal MESI cache, and near hits with a plain dict.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import Any

import click
import msgspec

from ...clients.sync import Client
from ...nodes.admin.probe import NodeProbe
from .. import options
from ..clusters import cluster_endpoints, node_statuses
from ..processes import (
    LoadProcess,
    run_together,
    started,
)
from .cache_load import MODES, CacheLoad
from .zipf import ideal_hit_rate

LINES = 100
TASKS = 2
"""Per process in the mixed workload. More would only wait for the same invalidated line."""

WORKLOADS = ("near", "reads", "get_many", "writes", "mix", "headline", "rewrites")


def workloads(
    endpoints: list[str], seconds: float, keys: int, zipf: float, writes: Sequence[float],
    caches: int, only: Sequence[str],
) -> Iterator[tuple[str, list[CacheLoad], int]]:  # fmt: skip
    """Yield (description, processes, how many of the first processes are counted)."""
    cache = f"bench/{time.time_ns()}"

    def load(role: Any, count: int, exponent: float = 0.0, **more: Any) -> CacheLoad:
        return CacheLoad(role, endpoints, cache, count, exponent, seconds, **more)

    few = 80  # Fits a node's cacher.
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
    if "headline" in wanted:
        text = f"headline: 10000 keys, Zipf 1.6, 2% even writes, {LINES} lines, 64 tasks"
        yield text, [load("headline", 10_000, 1.6, tasks=64, writes=0.02, lines=LINES)], 1
    if "rewrites" in wanted:
        text = f"repeated write-back writes of {few} keys, 1 thread"
        yield text, [load("rewrites", few, lines=LINES, mode="write-back")], 1


@contextlib.contextmanager
def baseline_cluster(python: str, durability: str, store: str) -> Iterator[list[str]]:
    """Yield the endpoints of a temporary cluster of the release that `python` has."""
    settings = {"store": store, "env": {"COTERIE_DURABILITY": durability}}
    load = CacheLoad("cluster", [], "", 0, 0, 0, cluster=settings)
    with LoadProcess(CacheLoad.__module__, load, python) as process:
        endpoints = process.expect("ready").split()
        try:
            yield endpoints
        finally:
            process.go()
            process.output()


def paired(
    name: str, loads: list[CacheLoad], counted: int, modes: Sequence[str], repeat: int,
    baseline: tuple[str, list[str]] | None,
) -> Iterator[dict[str, Any]]:  # fmt: skip
    """Run a workload in each mode in turn, `repeat` times, and yield each mode's median run."""
    first = loads[0]
    # By label: the interpreter, and changes to the loads. The reference, if any, comes first.
    variants: dict[str, tuple[str, dict[str, Any]]] = {}
    if first.role == "rewrites":
        variants["near hits"] = ("", {"role": "near", "mode": "durable"})
    elif baseline:
        variants["baseline"] = (baseline[0], {"endpoints": baseline[1]})
    reference = next(iter(variants), "")
    for mode in modes if first.role in ("mix", "headline") else (first.mode,):
        variants[mode] = ("", {"mode": mode, "cache": f"{first.cache}/{mode}"})
    runs: dict[str, list[dict[str, Any]]] = {label: [] for label in variants}
    for _ in range(repeat):
        for label, (python, changes) in variants.items():
            changed = [msgspec.structs.replace(load, **changes) for load in loads]
            fill(changed[0])
            runs[label].append(measured(name, changed, counted, python))
            empty(changed[0].endpoints, changed[0].cache)
    rates = [max(1, run["ops_per_s"]) for run in runs.pop(reference, ())]
    for mode, found in runs.items():
        middle = sorted(found, key=lambda run: run["ops_per_s"])[repeat // 2] | {"mode": mode}
        if rates:
            ratios = [run["ops_per_s"] / rate for run, rate in zip(found, rates, strict=True)]
            middle["ratio"] = round(statistics.median(ratios), 2)
            middle["reference"] = {"name": reference, "ops_per_s": statistics.median_high(rates)}
        yield middle


def measured(name: str, loads: list[CacheLoad], counted: int, python: str) -> dict[str, Any]:
    """Run the processes together and summarize the first `counted`."""
    with started(CacheLoad.__module__, loads, in_order=True, python=python) as processes:
        before = counted_by_nodes(loads[0].endpoints)
        clients_s = run_together(processes)
        after = counted_by_nodes(loads[0].endpoints)
        reports = [json.loads(process.output()) for process in processes][:counted]
    load, seconds = loads[0], loads[0].seconds
    operations = sum(one["operations"] for one in reports)
    found: dict[str, Any] = {
        "workload": name,
        "ops_per_s": round(operations / seconds),
        "cpu_s": {"clients": round(clients_s, 2), "nodes": round(after[0] - before[0], 2)},
    }
    if "hits" in reports[0]:
        hits = sum(one["hits"] for one in reports)
        misses = {c: sum(one["misses"][c] for one in reports) for c in reports[0]["misses"]}
        reads = hits + sum(misses.values())
        found["hit_rate"] = round(hits / reads, 4) if reads else 0.0
        found["misses"] = misses
        found["stale"] = sum(one["stale"] for one in reports)
        found["sampled"] = sum(one["sampled"] for one in reports)
    if load.role == "mix":
        found["ideal_hit_rate"] = round(
            ideal_hit_rate(load.keys, load.zipf, load.writes, counted, load.lines), 4
        )
    if load.writes and load.role != "headline":
        written = after[1] - before[1]
        found["holders_per_write"] = round((after[2] - before[2]) / written, 2) if written else 0.0
        found["write_ms_p50"] = max(one["write_ms_p50"] for one in reports)
        found["write_ms_p99"] = max(one["write_ms_p99"] for one in reports)
    return found


def counted_by_nodes(endpoints: Sequence[str]) -> tuple[float, int, int]:
    """Return the cluster's total CPU seconds, writes and invalidated holders."""
    with NodeProbe() as asker:
        statuses = node_statuses(asker, endpoints).values()
    homes = [node["mesi"]["homes"] for node in statuses]
    return (
        sum(float(node["process"]["cpu_s"]) for node in statuses),
        sum(home["writes"] for home in homes),
        sum(home["invalidated"] for home in homes),
    )


def line(found: dict[str, Any]) -> str:
    mode = "" if found["mode"] == "durable" else f" ({found['mode']})"
    text = f"{found['workload']}{mode}: {found['ops_per_s']:,}/s"
    if reference := found.get("reference"):
        text += f", {found['ratio']:.2f} x {reference['name']} ({reference['ops_per_s']:,}/s)"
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


def fill(load: CacheLoad) -> None:
    """Write every key once."""
    with Client(load.endpoints, name="bench") as client:
        settings: dict[str, Any] = MODES[load.mode] if load.mode == "volatile" else {}
        cache = client.cache(load.cache, **settings)
        cache.set_many({f"k{number}": load.value for number in range(load.keys)})


def empty(endpoints: list[str], name: str) -> None:
    with Client(endpoints, name="bench") as client:
        client.cache(name).clear()


@click.command()
@options.seconds
@options.integer("--keys", 120, 1, 1_000_000, "Keys in the mixed workload.")
@options.real("--zipf", 1.2, 0, 5, "Zipf exponent of the mixed workload.")
@options.real("--writes", (0.02, 0.05), 0, 1, "Fraction of writes in the mix; may be repeated.")
@options.integer("--caches", 3, 1, 64, "Processes with a near cache each.")
@options.only(WORKLOADS)
@options.choice(
    "--mode", (), list(MODES), "Of mix and headline; may be repeated [all, or durable with --only]."
)
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="PYTHON",
    help="Pair each run with a durable run of the release that this interpreter has installed.",
)
@options.repeat
@options.endpoints
@click.option(
    "--store",
    default="embedded",
    show_default=True,
    help="Store of the temporary cluster: embedded or redis://…",
)
@options.durability
@options.secure
@options.as_json
def cache(
    seconds: float, keys: int, zipf: float, writes: tuple[float, ...], caches: int,
    only: tuple[str, ...], endpoints: str | None, store: str, durability: str, as_json: bool,
    mode: tuple[str, ...], baseline: str | None, repeat: int,
    secure: bool,
) -> None:  # fmt: skip
    """Measure the cache: near hits, reads at a node, get_many, writes to shared lines, a contended
    mix from several near caches, the headline workload, and repeated write-back writes."""
    runs = []
    modes = mode or (["durable"] if only else list(MODES))
    with (
        cluster_endpoints(endpoints, durability, store, secure=secure) as addresses,
        contextlib.ExitStack() as stack,
    ):
        earlier = None
        if baseline:
            earlier = baseline, stack.enter_context(baseline_cluster(baseline, durability, store))
        for name, loads, counted in workloads(addresses, seconds, keys, zipf, writes, caches, only):
            for found in paired(name, loads, counted, modes, repeat, earlier):
                runs.append(found)
                if not as_json:
                    click.echo(line(found))
    if as_json:
        click.echo(json.dumps({"store": store, "durability": durability, "runs": runs}))
    else:
        click.echo(
            "values of 64 bytes, or 100 in the headline and write-back writes; "
            f"store {store}, {durability}; clients on the same machine"
        )
