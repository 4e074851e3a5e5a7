"""`coterie bench fleet`: what many connected clients cost the nodes."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Sequence

import click
import msgspec

from ...clients.cli.common import Failed, WrongUsage
from ...clients.sync import Client
from ..harness import options
from ..harness.clusters import (
    SETTLE_S,
    Counters,
    cluster_endpoints,
    read_counters,
    temporary_cluster,
)
from ..harness.figures import report
from ..harness.loops import Load
from ..harness.processes import Worker, expect_all
from . import fleet_load
from .fleet_load import KEYS, NEW_VALUE, OLD_VALUE, SESSION_TTL_S, FleetLoad


class Phase(msgspec.Struct):
    """CPU in cores: of all nodes, the busiest node, and all clients. Memory is the nodes' mean."""

    nodes_cores: float
    busiest_cores: float
    memory_bytes: int
    clients_cores: float = 0.0


class Fleet(msgspec.Struct):
    """`write_ms` is the time of one write to a key that all clients hold."""

    clients: int
    idle: Phase
    quiet: Phase
    reading: Phase
    write_ms: float
    slowest_read_ms: float
    descriptors_per_client: float
    lost_locks: int
    stale_reads: int
    elections: int


@click.command()
@options.integer("--clients", 200, 1, 100_000, "Clients, each with its own connections.")
@options.integer("--processes", 4, 1, 256, "Processes to spread the clients over.")
@options.real("--read-period", 1.0, 0.1, 3600, "Seconds between two reads of a client.")
@click.option("--kill", is_flag=True, help="Then kill the leader while the clients read.")
@options.seconds
@options.endpoints
@options.secure
@options.as_json
def fleet(
    clients: int,
    processes: int,
    read_period: float,
    kill: bool,
    seconds: float,
    endpoints: str | None,
    secure: bool,
    as_json: bool,
) -> None:
    """Measure what connected clients cost the nodes.

    Each client holds a lock, waits on an empty queue and has 50 keys in its near cache. The nodes
    are measured without clients, with quiet ones, and while each reads its keys periodically.
    Exits 1 if a client loses its lock or reads a stale value.
    """
    if kill and endpoints:
        raise WrongUsage("--kill starts its own cluster; omit --endpoints")

    def kill_leader() -> None:
        cluster.kill(cluster.leader())
        # Every client reads once more, and a session that is not renewed expires.
        time.sleep(max(read_period, SESSION_TTL_S) + SETTLE_S)

    with contextlib.ExitStack() as stack:
        if kill:
            cluster = stack.enter_context(temporary_cluster("fsync", keys=secure))
            addresses = cluster.endpoints
        else:
            addresses = stack.enter_context(cluster_endpoints(endpoints, "fsync", secure=secure))
        load = FleetLoad(
            endpoints=addresses,
            seconds=seconds,
            tasks=clients,
            name=f"bench-fleet-{secrets.token_hex(4)}",
            read_period_s=read_period,
        )
        found = measure(load, processes, kill_leader if kill else None)
    report(found, describe(found), as_json)
    if found.lost_locks or found.stale_reads:
        raise Failed("clients lost locks or read stale values; check the nodes' logs and load")


def measure(load: FleetLoad, processes: int, fault: Callable[[], None] | None) -> Fleet:
    with Client(load.endpoints, name="bench") as client, contextlib.ExitStack() as stack:
        cache = client.cache(load.name)
        stack.callback(client.queue(load.name).delete)
        stack.callback(cache.clear)
        cache.set_many(dict.fromkeys(KEYS, OLD_VALUE))
        before = read_counters(load.endpoints)
        idle = observe(load)
        workers = [
            stack.enter_context(Worker(fleet_load.run, one)) for one in load.split(processes)
        ]
        list(expect_all(workers, "ready"))
        quiet = observe(load)
        signal(workers)
        reading = observe(load)
        if fault:
            fault()
        began = time.perf_counter()
        cache.set(KEYS[0], NEW_VALUE)
        write_s = time.perf_counter() - began
        elections = terms(read_counters(load.endpoints)) - terms(before)
        signal(workers)
        results = [worker.finish() for worker in workers]
    quiet.clients_cores = round(sum(result.quiet_cores for result in results), 4)
    reading.clients_cores = round(sum(result.reading_cores for result in results), 4)
    return Fleet(
        clients=load.tasks,
        idle=idle,
        quiet=quiet,
        reading=reading,
        write_ms=round(write_s * 1000, 1),
        slowest_read_ms=round(max(result.slowest_read_s for result in results) * 1000, 1),
        descriptors_per_client=round(sum(r.descriptors for r in results) / load.tasks, 1),
        lost_locks=sum(result.lost_locks for result in results),
        stale_reads=sum(result.stale_reads for result in results),
        elections=elections,
    )


def signal(workers: Sequence[Worker]) -> None:
    for worker in workers:
        worker.signal()


def observe(load: Load) -> Phase:
    time.sleep(min(SETTLE_S, load.seconds))
    before, began = read_counters(load.endpoints), time.monotonic()
    time.sleep(load.seconds)
    after, elapsed_s = read_counters(load.endpoints), time.monotonic() - began
    if before.nodes.keys() != after.nodes.keys():
        raise Failed("a node did not report its CPU time; check the machine's load")
    used_s, memory = after.cpu_since(before).values(), after.of_processes("memory_bytes")
    return Phase(
        nodes_cores=round(sum(used_s) / elapsed_s, 4),
        busiest_cores=round(max(used_s) / elapsed_s, 4),
        memory_bytes=sum(memory) // len(memory),
    )


def terms(counters: Counters) -> int:
    """The sum of all groups' terms, which rises with each election."""
    highest: dict[str, int] = {}
    for node in counters.nodes.values():
        for group, state in node["raft"]["groups"].items():
            highest[group] = max(highest.get(group, 0), state["term"])
    return sum(highest.values())


def describe(found: Fleet) -> str:
    idle, count = found.idle, found.clients
    lines = [f"no clients: the nodes use {idle.nodes_cores:.3f} cores"]
    for name, phase in (("quiet", found.quiet), ("reading", found.reading)):
        added = phase.nodes_cores - idle.nodes_cores
        lines.append(
            f"{count} {name} clients: the nodes use {phase.nodes_cores:.3f} cores "
            f"(the busiest {phase.busiest_cores:.3f}), {added / count * 1000:.2f} ms a second per "
            f"client; the clients use {phase.clients_cores:.3f} cores"
        )
    memory_kib = (found.reading.memory_bytes - idle.memory_bytes) / count / 1024
    lines += [
        f"per client: {memory_kib:.0f} KiB in each node, "
        f"{found.descriptors_per_client:g} descriptors in its own process",
        f"a write to a key that all clients hold: {found.write_ms:g} ms",
        f"the slowest read: {found.slowest_read_ms:g} ms",
        f"lost locks: {found.lost_locks}, stale reads: {found.stale_reads}, "
        f"elections: {found.elections}",
    ]
    return "\n".join(lines)
