"""The `coterie bench` command group."""

import click

from .compare.command import compare
from .workloads.cache import cache
from .workloads.failover import failover
from .workloads.http import http
from .workloads.lock import lock, transactions
from .workloads.queue import queue
from .workloads.recovery import recovery
from .workloads.snapshot import snapshot


@click.group(
    commands=[cache, compare, failover, http, lock, queue, recovery, snapshot, transactions]
)
def bench() -> None:
    """Measure throughput, latency and recovery."""
