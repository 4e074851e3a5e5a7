"""Command-line options that the benchmarks share."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import click

from ...clients.cli.values import Seconds

Option: TypeAlias = Callable[[Callable[..., None]], Callable[..., None]]


class Finite(click.FloatRange):
    """click's range lets `nan` through, and `inf` if it has no upper limit."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a finite number", param, ctx)
        return number


def integer(flag: str, default: Any, low: int, high: int | None, text: str) -> Option:
    return _option(flag, default, click.IntRange(low, high), text)


def real(flag: str, default: Any, low: float, high: float | None, text: str) -> Option:
    kind = Seconds if flag == "--seconds" else Finite
    return _option(flag, default, kind(low, high), text)


def choice(flag: str, default: Any, choices: Sequence[str], text: str) -> Option:
    return _option(flag, default, click.Choice(choices, case_sensitive=False), text)


def only(workloads: Sequence[str]) -> Option:
    text = "Run only this workload; may be repeated."
    return click.option(
        "--only", multiple=True, type=click.Choice(workloads, case_sensitive=False), help=text
    )


def _option(flag: str, default: Any, kind: Any, text: str) -> Option:
    """A tuple as the default makes the option repeatable."""
    multiple = isinstance(default, tuple)
    return click.option(
        flag, default=default, show_default=bool(default), type=kind, multiple=multiple, help=text
    )


seconds = real("--seconds", 5.0, 0.1, 3600, "Duration of each measurement.")
repeat = integer("--repeat", 1, 1, 100, "Number of paired runs; the median is shown.")
durability = choice(
    "--durability", "fsync", ["fsync", "relaxed"], "Log durability of the temporary cluster."
)
# Not from COTERIE_ENDPOINTS: a shell has that for the real cluster.
endpoints = click.option(
    "--endpoints", help="Load this running cluster instead of a temporary one."
)
secure = click.option(
    "--secure", is_flag=True, help="Give the temporary cluster keys, and connect as a plain user."
)
ONE_LEADER = "coterie.one_leader"
"""The key of that flag in `Context.meta`, where `temporary_cluster` finds it."""
one_leader = click.option(
    "--one-leader",
    is_flag=True,
    expose_value=False,
    callback=lambda context, _, value: context.meta.update({ONE_LEADER: value}),
    help="Let one node of the temporary cluster lead all partitions.",
)
as_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
