"""Runs the fuzz targets, stops at the first failure and prints how to reproduce it."""

from __future__ import annotations

import random
import sys
import time
import traceback
from collections import Counter
from typing import Any, NoReturn

import click

from ....nodes.system import peak_resident_bytes
from .targets import TARGETS, Target

SHARES = {"frame": 10, "request": 4, "log": 4, "snapshot": 2}
"""Relative number of inputs per target."""

MEMORY_BYTES_MAX = 512 << 20
PROGRESS_S = 30.0


def inputs(name: str, seed: int) -> tuple[Target, random.Random]:
    """Create a target and the random stream for its inputs."""
    source = random.Random(f"{seed}/{name}")
    return TARGETS[name](source), source


def feed(name: str, count: int, seed: int) -> Counter[str]:
    """Run `count` inputs and count those refused and read. Exits 1 on a failure."""
    target, source = inputs(name, seed)
    found: Counter[str] = Counter()
    last_report_at = time.monotonic()
    for number in range(count):
        data = target.make(source)
        try:
            found[target(data, source)] += 1
        except Exception:
            traceback.print_exc()
            again = f"python -m coterie.bench.fuzz --target {name} --seed {seed}"
            click.echo(f"input {number}: {data[:200].hex()}…\nagain: {again} --inputs {number + 1}")
            sys.exit(1)
        if number % 1024 == 0 and time.monotonic() - last_report_at > PROGRESS_S:
            last_report_at = time.monotonic()
            click.echo(f"{name}: {number} inputs, {peak_resident_bytes() >> 20} MiB", err=True)
            if peak_resident_bytes() > MEMORY_BYTES_MAX:
                sys.exit(f"{name}: more memory than {MEMORY_BYTES_MAX >> 20} MiB")
    return found


def drive(name: str, arguments: list[str]) -> NoReturn:
    """Let atheris make the inputs."""
    import atheris  # type: ignore[import-untyped]

    target, source = inputs(name, 0)

    def one(data: bytes) -> None:
        if len(data) > 2:
            target(data, source)

    atheris.instrument_all()
    atheris.Setup([sys.argv[0], *arguments], one)
    atheris.Fuzz()
    sys.exit(0)


@click.command(context_settings={"ignore_unknown_options": True})
@click.option("--inputs", "count", default=1_000_000, show_default=True, type=click.IntRange(1))
@click.option("--seed", default=1, show_default=True, type=click.IntRange(0))
@click.option("--target", type=click.Choice(list(TARGETS)), help="Only this one [all].")
@click.option("--atheris", "driven", type=click.Choice(list(TARGETS)), help="Driven by atheris.")
@click.argument("arguments", nargs=-1)
def main(count: int, seed: int, target: str | None, driven: str | None, **rest: Any) -> None:
    """Feed corrupt input to the decoders. Exit 1 on an unexpected exception."""
    if driven:
        drive(driven, list(rest["arguments"]))
    shares = SHARES if target is None else {target: 1}
    total, began = 0, time.monotonic()
    for name, share in shares.items():
        own = -(-count * share // sum(shares.values()))
        found = feed(name, own, seed)
        total += own
        outcomes = ", ".join(f"{number} {what}" for what, number in sorted(found.items()))
        click.echo(f"{name:<9}{own:>9} inputs: {outcomes}")
    seconds = time.monotonic() - began
    click.echo(
        f"{total} inputs in {seconds:.0f} s, at most {peak_resident_bytes() >> 20} MiB: no crash"
    )
