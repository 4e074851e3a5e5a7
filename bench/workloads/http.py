"""`coterie bench http`: throughput over HTTP, and its effect on ZeroMQ clients."""

from __future__ import annotations

import json
from typing import Any

import click
import msgspec

from ..harness import options
from ..harness.clusters import NODES, read_counters, temporary_cluster
from ..harness.figures import Figures, report, table
from ..harness.loops import Load, Operation, measure
from ..harness.processes import Worker, WorkerFailed
from ..harness.runs import in_turns, paired_ratio, run_workers
from ..harness.worker import Parent
from . import http_load, lock_load
from .http_connection import connect, request

OVER_HTTP = ("locks", *http_load.WORKLOADS)
WORKLOADS = (*OVER_HTTP, http_load.IN_PYTHON)

PROBES = 8
PROBE_RATE = 400.0
"""Operations per second of the `PROBES` ZeroMQ tasks together."""

PROBE_START_S = 30.0
"""The HTTP load outlasts the ZeroMQ tasks' measurement by up to this, while they start."""


class HttpLoad(Load, frozen=True, kw_only=True):
    url: str


async def lock_operation(url: str, number: int) -> Operation:
    """Alternately acquire and release an uncontended lock."""
    connection = await connect(url)
    session = json.loads(await connection.request(request("POST", "/session", {"ttl": 600})))[
        "session"
    ]
    path = f"/lock/bench/{session[:8]}/{number}"  # A killed run leaves its locks held.
    acquire = request("POST", path, {"session": session})
    token = 0

    async def operation() -> None:
        nonlocal token
        if token:
            query = f"?session={session}&token={token}"
            token = 0
            await connection.request(request("DELETE", path + query))
        else:
            token = json.loads(await connection.request(acquire))["token"]

    return operation


async def run(load: HttpLoad, parent: Parent) -> bytes:
    return await measure([await lock_operation(load.url, n) for n in load.numbers], load, parent)


def zeromq_p99_ms(load: HttpLoad, http_rate: float, repeat: int) -> dict[str, list[float]]:
    """Measure ZeroMQ latency in pairs, without and with `http_rate` HTTP operations per second."""
    probe = lock_load.LockLoad(
        endpoints=load.endpoints, seconds=load.seconds, tasks=PROBES, rate=PROBE_RATE
    )
    paced = msgspec.structs.replace(load, seconds=load.seconds + PROBE_START_S, rate=http_rate)

    def p99_ms() -> float:
        return run_workers(lock_load.run, [probe]).figures("probe").p99_ms

    def loaded_p99_ms() -> float:
        with Worker(run, paced) as worker:
            worker.expect("ready")
            worker.signal()
            found = p99_ms()
            if worker.process.poll():
                raise WorkerFailed("the HTTP load failed; see its message above")
            return found

    return in_turns({"idle": p99_ms, "loaded": loaded_p99_ms}, repeat)


def measure_locks(load: HttpLoad, repeat: int) -> tuple[dict[str, Any], list[str]]:
    """Return the keys of the JSON report, and the lines that describe ZeroMQ's latency."""
    figures = run_workers(run, [load]).figures("http", role="driver")
    p99_ms = zeromq_p99_ms(load, figures.ops_per_s / 2, repeat)
    ratio = paired_ratio(p99_ms["loaded"], p99_ms["idle"])
    lines, pairs = [], []
    for idle_ms, loaded_ms in zip(p99_ms["idle"], p99_ms["loaded"], strict=True):
        pairs.append({"idle_ms": idle_ms, "loaded_ms": loaded_ms})
        lines.append(f"ZeroMQ p99: {idle_ms:.2f} ms alone, {loaded_ms:.2f} ms with HTTP")
    if ratio is not None:
        lines.append(f"at half of that lock load, ZeroMQ's p99 is {ratio:.2f} x its idle value")
    return {"http": figures, "p99_ratio": ratio, "pairs": pairs}, lines


def measure_items(name: str, load: HttpLoad, seconds: float) -> Figures:
    """Rates count messages or keys. Latencies are those of a whole batch."""
    items = http_load.ItemLoad(
        url=load.url, endpoints=load.endpoints, seconds=seconds, tasks=load.tasks, workload=name
    )
    done = run_workers(http_load.run, [items])
    [(latencies, elapsed_s)] = done.results
    figures = done._replace(results=[latencies]).figures(name, role="driver")
    count = figures.operations * (http_load.BATCH if name.endswith("_100") else 1)
    return msgspec.structs.replace(
        figures,
        operations=count,
        seconds=round(elapsed_s, 3),
        ops_per_s=round(count / elapsed_s, 1),
    )


@click.command()
@options.integer("--connections", 32, 1, 512, "Connections, each with one request at a time.")
@options.seconds
@options.choice("--at", "follower", ["leader", "follower"], "Node that receives the HTTP requests.")
@options.only(WORKLOADS)
@options.repeat
@options.one_leader
@options.as_json
def http(
    connections: int, seconds: float, at: str, only: tuple[str, ...], repeat: int, as_json: bool
) -> None:
    """Measure locks, messages and cache keys over HTTP.

    The locks workload also measures the latency of a ZeroMQ client while HTTP locks run at half of
    their measured rate. Messages and keys are measured singly and in batches of 100. Without
    --only, each of those workloads runs for a quarter of --seconds. python_100 is messages_100
    through the Python client, and runs only if --only names it.
    """
    names = only or OVER_HTTP
    items_s = seconds if only else seconds / 4
    with temporary_cluster("fsync") as cluster:
        leader = cluster.leader()
        url = cluster.http[leader if at == "leader" else (leader + 1) % NODES]
        load = HttpLoad(url=url, endpoints=cluster.endpoints, seconds=seconds, tasks=connections)
        before = read_counters(cluster.endpoints)
        found, lines = measure_locks(load, repeat) if "locks" in names else ({}, [])
        runs = [measure_items(name, load, items_s) for name in names if name != "locks"]
        elections = read_counters(cluster.endpoints).elections_since(before)
    locks = [msgspec.structs.replace(found["http"], name="locks")] if found else []
    lines = [table([*locks, *runs]), *lines, f"elections during the run: {elections}"]
    report({**found, "runs": runs, "elections": elections}, "\n".join(lines), as_json)
