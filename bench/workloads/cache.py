"""`coterie bench cache`: throughput and hit rates.

Hit rates are compared with an ideal MESI cache, and near hits with a plain dict.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import click
import msgspec

from ...clients.sync import Client
from ..harness import options
from ..harness.clusters import cluster_endpoints, wants_one_leader
from ..harness.figures import report
from ..harness.processes import Worker
from ..harness.runs import Run, in_turns, middle, paired_ratio, run_workers
from .cache_load import MODES, CacheLoad, ClusterSettings, Counts, run_async, run_cluster, run_sync
from .zipf import ideal_hit_rate

LINES = 100
TASKS = 2
"""Per process in the mixed workload. More would only wait for the same invalidated line."""

WORKLOADS = ("near", "reads", "get_many", "writes", "mix", "headline", "rewrites")


def workloads(
    endpoints: list[str], seconds: float, keys: int, zipf: float, writes: Sequence[float],
    caches: int, only: Sequence[str],
) -> Iterator[tuple[str, list[CacheLoad]]]:  # fmt: skip
    """Yield the description and the processes of each workload."""
    few = 80  # Fits a node's cacher.
    cache, wanted = f"bench/{time.time_ns()}", only or WORKLOADS
    load = partial(CacheLoad, endpoints=endpoints, cache=cache, keys=few, seconds=seconds)
    near = partial(load, lines=LINES)
    if "near" in wanted:
        yield "look-up in a plain dict, 1 thread", [load(role="dict")]
        yield "near hits, 1 thread", [near(role="near")]
    if "reads" in wanted:
        yield "reads at a node, 64 tasks", [load(role="reads", tasks=64)]
    if "get_many" in wanted:
        yield "get_many of 32 at a node, 8 tasks (keys)", [load(role="get_many", tasks=8, batch=32)]
    if "writes" in wanted:
        writer, sharer = load(role="writes", tasks=64, writes=1.0), near(role="sharer")
        yield "writes with two sharers, 64 tasks", [writer, sharer, sharer]
    if "mix" in wanted:
        for part in writes:
            mixed = [
                near(role="mix", keys=keys, zipf=zipf, tasks=TASKS, writes=part, seed=seed)
                for seed in range(1, caches + 1)
            ]
            text = f"{keys} keys, Zipf {zipf:g}, {part:.0%} writes, {caches} near caches"
            yield f"{text} of {LINES} lines, {TASKS} tasks each", mixed
    if "headline" in wanted:
        text = f"headline: 10000 keys, Zipf 1.6, 2% even writes, {LINES} lines, 64 tasks"
        yield text, [near(role="headline", keys=10_000, zipf=1.6, tasks=64, writes=0.02)]
    if "rewrites" in wanted:
        text = f"repeated write-back writes of {few} keys, 1 thread"
        yield text, [near(role="rewrites", mode="write-back")]


def paired(
    loads: list[CacheLoad], modes: Sequence[str], repeat: int, baseline: dict[str, Any]
) -> Iterator[dict[str, Any]]:
    """Run a workload in each mode in turn, `repeat` times, and yield each mode's median run.
    `baseline` has the `python` and the `endpoints` of the installation to compare with, if any."""
    first = loads[0]
    variants = {}  # The reference, if any, comes first.
    if first.role == "rewrites":
        variants["near hits"] = partial(measure, loads, role="near", mode="durable")
    elif baseline:
        variants["baseline"] = partial(measure, loads, **baseline)
    reference = next(iter(variants), "")
    for mode in modes if first.role in ("mix", "headline") else (first.mode,):
        variants[mode] = partial(measure, loads, mode=mode, cache=f"{first.cache}/{mode}")
    runs = in_turns(variants, repeat)
    rates = [max(1, run["ops_per_s"]) for run in runs.pop(reference, ())]
    for mode, own in runs.items():
        found = middle(own, lambda run: run["ops_per_s"]) | {"mode": mode}
        if rates:
            found["ratio"] = paired_ratio([run["ops_per_s"] for run in own], rates, digits=2)
            found["reference"] = {"name": reference, "ops_per_s": statistics.median_high(rates)}
        yield found


def measure(loads: list[CacheLoad], python: str = "", **changes: Any) -> dict[str, Any]:
    """Write every key once, run the loads with these changes, and clear the cache."""
    loads = [msgspec.structs.replace(load, **changes) for load in loads]
    first = loads[0]
    with Client(first.endpoints, name="bench") as client:
        settings: dict[str, Any] = MODES[first.mode] if first.mode == "volatile" else {}
        client.cache(first.cache, **settings).set_many(dict.fromkeys(first.names, first.value))
    function = run_sync if first.role in ("dict", "near", "rewrites") else run_async
    try:
        return summarize(first, run_workers(function, loads, in_order=True, python=python))
    finally:
        with Client(first.endpoints, name="bench") as client:
            client.cache(first.cache).clear()


def summarize(load: CacheLoad, run: Run) -> dict[str, Any]:
    counts: list[Counts] = run.results[:1] if load.role == "writes" else run.results  # no sharers
    nodes_s = sum(run.after.cpu_since(run.before).values())
    found: dict[str, Any] = {
        "ops_per_s": round(sum(one.operations for one in counts) / load.seconds),
        "cpu_s": {"clients": round(run.workers_cpu_s, 2), "nodes": round(nodes_s, 2)},
    }
    near = [(one.near_before, one.near_after) for one in counts]
    if readings := [(before, after) for before, after in near if before and after]:
        found |= near_figures(readings)
    if load.role == "mix":
        ideal = ideal_hit_rate(load.keys, load.zipf, load.writes, len(counts), load.lines)
        found["ideal_hit_rate"] = round(ideal, 4)
    if load.writes and load.role != "headline":
        written = run.after.of_homes("writes") - run.before.of_homes("writes")
        holders = run.after.of_homes("invalidated") - run.before.of_homes("invalidated")
        found["holders_per_write"] = round(holders / written, 2) if written else 0.0
        found["write_ms_p50"] = max(one.write_ms_p50 for one in counts)
        found["write_ms_p99"] = max(one.write_ms_p99 for one in counts)
    return found


def near_figures(readings: list[tuple[dict[str, Any], dict[str, Any]]]) -> dict[str, Any]:
    """Sum what the near caches counted between their readings before and after the run."""
    hits, stale, sampled = (
        sum(after[name] - before[name] for before, after in readings)
        for name in ("hits", "stale", "sampled")
    )
    misses = {
        cause: sum(after["misses"][cause] - before["misses"][cause] for before, after in readings)
        for cause in readings[0][1]["misses"]
    }
    reads = hits + sum(misses.values())
    hit_rate = round(hits / reads, 4) if reads else 0.0
    return {"hit_rate": hit_rate, "misses": misses, "stale": stale, "sampled": sampled}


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
@options.one_leader
@options.secure
@options.as_json
def cache(
    seconds: float, keys: int, zipf: float, writes: tuple[float, ...], caches: int,
    only: tuple[str, ...], endpoints: str | None, store: str, durability: str, as_json: bool,
    mode: tuple[str, ...], baseline: str | None, repeat: int,
    secure: bool,
) -> None:  # fmt: skip
    """Measure the cache's throughput and hit rates.

    The workloads are near-cache hits, reads at a node, get_many, writes to keys that other clients
    cache, a contended mix from several near caches, headline, and repeated write-back writes. In
    headline, 64 tasks share one near cache and use 10,000 keys, with 2 % writes.
    """
    runs = []
    modes = mode or (["durable"] if only else list(MODES))
    with (
        cluster_endpoints(endpoints, durability, store, secure=secure) as addresses,
        contextlib.ExitStack() as stack,
    ):
        earlier: dict[str, Any] = {}
        if baseline:
            nodes = Worker(run_cluster, ClusterSettings(store, durability), baseline)
            stack.enter_context(nodes)
            earlier = {"python": baseline, "endpoints": nodes.expect("ready").split()}
            stack.callback(nodes.finish)
        for name, loads in workloads(addresses, seconds, keys, zipf, writes, caches, only):
            for found in paired(loads, modes, repeat, earlier):
                runs.append({"workload": name, **found})
                if not as_json:
                    click.echo(line(runs[-1]))
    leaders = ", one leader" if wants_one_leader() else ""
    text = (
        "values of 64 bytes, or 100 in the headline and write-back writes; "
        f"store {store}, {durability}{leaders}; clients on the same machine"
    )
    report({"store": store, "durability": durability, "runs": runs}, text, as_json)
