"""The `coterie bench` command group."""

import click

from ..clients.cli.common import Failed
from .compare.command import compare
from .harness.processes import WorkerFailed
from .workloads.cache import cache
from .workloads.cost import cost
from .workloads.crowd import crowd
from .workloads.failover import failover
from .workloads.fleet import fleet
from .workloads.http import http
from .workloads.jobs import jobs
from .workloads.lock import lock, transactions
from .workloads.queue import queue
from .workloads.recovery import recovery
from .workloads.snapshot import snapshot


class Benchmarks(click.Group):
    """Reports a failed worker without a second traceback."""

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except WorkerFailed as error:
            raise Failed(str(error)) from None


@click.group(
    cls=Benchmarks,
    commands=[
        cache,
        compare,
        cost,
        crowd,
        failover,
        fleet,
        http,
        jobs,
        lock,
        queue,
        recovery,
        snapshot,
        transactions,
    ],
)
def bench() -> None:
    """Measure throughput, latency and recovery."""
