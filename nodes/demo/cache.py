"""Cache demo: a near cache never returns a stale value.

One client overwrites a price while another caches it, first with the reader responsive and then
with its event loop stalled.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import click

from ..local.cluster import LocalCluster

if TYPE_CHECKING:
    from ...clients.cache.cache import Cache
    from ...clients.sync import Client

SPIN_S = 0.3
STALL_S = 1.5
WAIT_MAX_S = 3.0
"""A write must not wait for a silent reader longer than the reader's lease."""

WAITS_MIN_S = 0.2


@dataclass
class CacheRun:
    """Hit rate, write latencies and stale reads."""

    hits_per_s: float = 0.0
    write_s: float = 0.0
    stalled_write_s: float = 0.0
    reads: int = 0
    stale: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def check_read(self, near: Cache, least: bytes) -> None:
        """Read through the near cache and record a stale value."""
        found = near["apple"]
        self.reads += 1
        if found != least:
            self.stale.append(f"read {found!r} after {least!r} was written")

    def guarantees(self) -> dict[str, bool]:
        """Each guarantee and whether it held."""
        return {
            "a near cache never returned a price that was replaced": bool(self.reads)
            and not self.stale
            and not self.errors,
            f"a write waits for a silent reader, but less than {WAIT_MAX_S:g} s": (
                WAITS_MIN_S < self.stalled_write_s < WAIT_MAX_S
            ),
        }


def play(cache_run: CacheRun, cluster: LocalCluster) -> None:
    """Run the demo, printing each step."""
    click.echo("\nA cache: one program writes a price, another keeps it in its own memory.\n")
    with cluster.client(name="writer") as writer, cluster.client(name="reader") as reader:
        _run(cache_run, writer, reader)


def _run(cache_run: CacheRun, writer: Client, reader: Client) -> None:
    prices, near = writer.cache("prices"), reader.cache("prices", near=100)
    prices["apple"] = b"1.00"
    cache_run.check_read(near, b"1.00")
    cache_run.hits_per_s = hits_per_s(near)
    click.echo(
        f"  the reader reads 1.00 out of its memory, {cache_run.hits_per_s:,.0f} times a second"
    )
    cache_run.write_s = seconds(lambda: prices.set("apple", b"1.10"))
    cache_run.check_read(near, b"1.10")
    click.echo(f"  1.10 is written in {cache_run.write_s * 1000:.1f} ms; the reader is invalidated")
    # Stall the reader's loop: it receives no invalidation and renews no lease.
    loop = reader._thread.attach()
    loop.call_soon_threadsafe(time.sleep, STALL_S)
    click.echo(f"  now the reader stalls for {STALL_S:g} s, and 1.20 is written …")
    cache_run.stalled_write_s = seconds(lambda: prices.set("apple", b"1.20"))
    cache_run.check_read(near, b"1.20")
    click.echo(
        f"  the write took {cache_run.stalled_write_s * 1000:,.0f} ms, until the reader's lease "
        "expired;\n  the reader's next read returned 1.20"
    )


def hits_per_s(near: Cache) -> float:
    """Reads per second on one thread."""
    get, count, began = near.get, 0, time.perf_counter()
    while time.perf_counter() < began + SPIN_S:
        for _ in range(1_000):
            get("apple")
        count += 1_000
    return count / (time.perf_counter() - began)


def seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began
