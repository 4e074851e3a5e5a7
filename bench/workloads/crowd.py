"""`coterie bench crowd`: thousands of quiet clients, and a failover under them."""

from __future__ import annotations

import contextlib
import math
import resource
import time

import click
import msgspec

from ...clients.cli.common import Failed, NotInTime, WrongUsage
from ...clients.queues.queue import Queue
from ...clients.sync import Client
from ...nodes.local.cluster import LocalCluster
from ..harness import options
from ..harness.clusters import NODES, read_counters, temporary_cluster
from ..harness.figures import report
from ..harness.processes import Worker, WorkerFailed, expect_all
from ..harness.starvation import CpuWatch
from . import crowd_load
from .crowd_load import RESPONSE_S, CrowdLoad
from .fleet import Phase, observe, signal, terms
from .fleet_load import SESSION_TTL_S

PROCESS_CLIENTS = 5_000
NAMES_MAX = 100

SPARE_DESCRIPTORS = 0.25
"""The part of the limit that is left to a node's own needs."""


class Crowd(msgspec.Struct):
    """`failed_waits` are consumers that the queue does not have in the end. `least_left_s` is how
    close any client came to giving up its session. `starvation` is set if the load generator lacked
    CPU when it lost them."""

    clients: int
    idle: Phase
    quiet: Phase
    elections_before_kill: int
    lost_locks: int
    failed_waits: int
    least_left_s: float
    starvation: str = ""


@click.command()
@options.integer("--clients", 10_000, 1, 100_000, "Clients, each with its own connections.")
@options.seconds
@options.as_json
def crowd(clients: int, seconds: float, as_json: bool) -> None:
    """Run many quiet clients on a temporary cluster, and kill the leader under them.

    Each client holds a lock and waits on an empty queue. It sends what the library would, with
    less code, so that two cores can carry 10,000. Exits 1 if a client loses its lock or its wait,
    or 75 if the clients' own processes were starved of CPU at that time.
    """
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    usable = math.inf if limit == resource.RLIM_INFINITY else limit * (1 - SPARE_DESCRIPTORS)
    if clients > usable:
        raise WrongUsage(
            f"the limit of {limit} open files is too low for {clients} clients; "
            "raise it with 'ulimit -n', or lower --clients"
        )
    found = measure(clients, math.ceil(clients / min(PROCESS_CLIENTS, usable / NODES)), seconds)
    report(found, describe(found), as_json)
    if found.starvation:
        raise NotInTime(found.starvation)
    if found.lost_locks or found.failed_waits:
        raise Failed("clients lost their locks or waits; check the nodes' load")


def measure(clients: int, processes: int, seconds: float) -> Crowd:
    with temporary_cluster("fsync") as cluster, contextlib.ExitStack() as stack:
        queue = queue_on_the_leader(cluster, stack.enter_context(cluster.client()))
        queue.configure()
        load = CrowdLoad(
            endpoints=cluster.endpoints, seconds=seconds, tasks=clients, name=queue.name
        )
        before = read_counters(load.endpoints)
        idle = observe(load)
        workers = [
            stack.enter_context(Worker(crowd_load.run, one)) for one in load.split(processes)
        ]
        pids = {f"process {n}": worker.process.pid for n, worker in enumerate(workers, 1)}
        watch = stack.enter_context(CpuWatch(lambda: pids))
        await_ready(workers, watch)
        signal(workers)
        quiet = observe(load)
        signal(workers)
        elections = terms(read_counters(load.endpoints)) - terms(before)
        cluster.kill(cluster.leader())
        time.sleep(1.5 * SESSION_TTL_S)  # a session that is not renewed expires
        consumers, counted_at = queue.stats()["consumers"], time.monotonic()
        results = [worker.finish() for worker in workers]
        lost_locks, starvation = sum(result.lost_locks for result in results), ""
        if lost_locks:
            lost_at = min(result.first_lost_at for result in results)
            starvation = watch.starved(lost_at - SESSION_TTL_S, lost_at)
        elif consumers < clients:
            starvation = watch.starved(counted_at - SESSION_TTL_S, counted_at)
    quiet.clients_cores = round(sum(result.quiet_cores for result in results), 4)
    return Crowd(
        clients=clients,
        idle=idle,
        quiet=quiet,
        elections_before_kill=elections,
        lost_locks=lost_locks,
        failed_waits=clients - consumers,
        least_left_s=round(min(result.least_left_s for result in results), 2),
        starvation=starvation,
    )


def await_ready(workers: list[Worker], watch: CpuWatch) -> None:
    """A process fails if one of its clients waits too long for a response."""
    began = time.monotonic()
    try:
        list(expect_all(workers, "ready"))
    except WorkerFailed:
        since = time.monotonic() - RESPONSE_S
        if since > began and (starvation := watch.starved(since)):
            raise NotInTime(starvation) from None
        raise


def queue_on_the_leader(cluster: LocalCluster, client: Client) -> Queue:
    """A queue whose leader also leads the sessions, so that one kill moves both."""
    for number in range(NAMES_MAX):
        queue = client.queue(f"crowd-{number}")
        if cluster.leader(queue.stats()["partition"]) == cluster.leader():
            return queue
    raise Failed("the sessions' leader leads no partition; run the command again")


def describe(found: Crowd) -> str:
    quiet = found.quiet
    memory_kib = (quiet.memory_bytes - found.idle.memory_bytes) / found.clients / 1024
    return (
        f"{found.clients} quiet clients: the nodes use {quiet.nodes_cores:.3f} cores "
        f"(the busiest {quiet.busiest_cores:.3f}), the clients {quiet.clients_cores:.3f}\n"
        f"per client: {memory_kib:.0f} KiB in each node\n"
        f"elections before the kill: {found.elections_before_kill}\n"
        f"lost locks: {found.lost_locks}, failed waits: {found.failed_waits}; "
        f"the closest session had {found.least_left_s:g} s left"
    )
