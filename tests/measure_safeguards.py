"""Removes each safeguard and counts the seeds until the simulator finds a violation.

    python tests/measure_safeguards.py [--catches 5] [--seeds 400] [--processes 2] [NAME …]

Each row has the safeguard, the flags, the first failing seed, the mean number of seeds per failure
and the violation.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from coterie.bench.verification.simulation.simulator import Failed, simulate

from support.safeguards import SAFEGUARDS


class Measured(NamedTuple):
    name: str
    seeds: int
    caught: list[int]
    cause: str


def measure(name: str, catches: int, seeds: int) -> Measured:
    """Run seeds from 1 without one safeguard until enough of them have failed."""
    gc.set_threshold(50_000, 20, 100)
    remove, options, *_ = SAFEGUARDS[name]
    caught: list[int] = []
    cause, seed = "", 0
    with pytest.MonkeyPatch.context() as patch:
        remove(patch)
        while seed < seeds and len(caught) < catches:
            seed += 1
            try:
                simulate(seed, options)
            except Failed as failed:
                cause = cause or failed.cause
                caught.append(seed)
    return Measured(name, seed, caught, cause)


def row(measured: Measured) -> str:
    remove, options, *_ = SAFEGUARDS[measured.name]
    what = (remove.__doc__ or "").strip().rstrip(".")
    flags = options.arguments().strip() or "default"
    if not measured.caught:
        return f"| {what} | {flags} | - | more than {measured.seeds} | not caught |"
    mean = measured.seeds / len(measured.caught)
    cause = measured.cause.split(": This node must not")[0][:110].replace("|", "/")
    return f"| {what} | {flags} | {measured.caught[0]} | {mean:.1f} | {cause} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--catches", type=int, default=5)
    parser.add_argument("--seeds", type=int, default=400)
    parser.add_argument("--processes", type=int, default=2)
    requested = parser.parse_args()
    names = requested.names or list(SAFEGUARDS)
    work = [(name, requested.catches, requested.seeds) for name in names]
    print("| without it | options | seed | mean seeds | seen as |\n|---|---|---|---|---|")
    with multiprocessing.get_context("spawn").Pool(requested.processes, maxtasksperchild=1) as pool:
        for found in [pool.apply_async(measure, each) for each in work]:
            print(row(found.get()), flush=True)


if __name__ == "__main__":
    main()
