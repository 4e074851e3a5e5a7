"""`coterie top`: live per-second rates of each node and protocol.

Rates come from two consecutive samples. A node that was silent or restarted between them has none.
"""

from __future__ import annotations

import contextlib
import os
import select
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

import click
from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from ..admin.status import Observer, Status, fitted_table, queue_space, summary, to_table
from ..monitoring.counters import quantile_s
from .common import checking, endpoints_option, listed

PERIOD_S = 1.0
PIPE_WIDTH = 160
"""Width when the output is not a terminal."""

RATES = (
    "NODE", "OPS/S", "TURNS/S", "OPS/TURN", "FRAMES IN/S", "FRAMES OUT/S", "KIB IN/S", "KIB OUT/S",
    "DROPPED/S", "CPU",
)  # fmt: skip
OPTIONAL_COLUMNS = ("KIB IN/S", "KIB OUT/S", "OPS/TURN", "TURNS/S", "FRAMES IN/S", "FRAMES OUT/S")
PROTOCOLS = ("PROTOCOL", "ANSWERS/S", "P50", "P99", "FAILURES/S", "NOW")


class Sample(NamedTuple):
    """A status and its monotonic time."""

    at: float
    status: Status


def node_rates(before: Sample, after: Sample) -> list[list[str]]:
    """A row of `RATES` for each node."""
    seconds = after.at - before.at
    rows = []
    for name, old, new in _pairs(before.status, after.status):
        if old is None or new is None:
            rows.append([name, *["-"] * (len(RATES) - 1)])
            continue
        turns = new["turns"] - old["turns"]
        operations = new["operations"] - old["operations"]
        rows.append([
            name,
            _rate(operations, seconds),
            _rate(turns, seconds),
            f"{operations / turns:.1f}" if turns else "-",
            *(_rate(_traffic(new, way) - _traffic(old, way), seconds)
              for way in ("frames_in", "frames_out")),
            *(_rate((_traffic(new, way) - _traffic(old, way)) / 1024, seconds)
              for way in ("bytes_in", "bytes_out")),
            _rate(sum(new["dropped"].values()) - sum(old["dropped"].values()), seconds),
            f"{100 * (new['cpu_s'] - old['cpu_s']) / seconds:.0f} %",
        ])  # fmt: skip
    return rows


def protocol_rates(before: Sample, after: Sample) -> list[list[str]]:
    """A row of `PROTOCOLS` per protocol, over all nodes, for the interval between the samples."""
    seconds = after.at - before.at
    responses: dict[str, list[int]] = {}
    failures: dict[str, int] = {}
    operations: dict[str, int] = {}
    for _, old, new in _pairs(before.status, after.status):
        if old is None or new is None:
            continue
        for plugin, counted in new["answers"].items():
            known = old["answers"].get(plugin)
            buckets = _difference(
                counted["answer"]["buckets"], known and known["answer"]["buckets"]
            )
            total = responses.setdefault(plugin, [0] * len(buckets))
            responses[plugin] = [a + b for a, b in zip(total, buckets, strict=True)]
            failed = _failures(counted) - (_failures(known) if known else 0)
            failures[plugin] = failures.get(plugin, 0) + failed
            done = counted["operations"] - (known["operations"] if known else 0)
            operations[plugin] = operations.get(plugin, 0) + done
    now = _now(after.status)
    return [
        [
            plugin,
            _rate(operations[plugin], seconds),
            *(_milliseconds(responses[plugin], q) for q in (0.50, 0.99)),
            _rate(failures[plugin], seconds),
            " ".join(f"{key} {value}" for key, value in now.get(plugin, {}).items()),
        ]
        for plugin in sorted(responses)
    ]


def _pairs(
    before: Status, after: Status
) -> Iterator[tuple[str, dict[str, Any] | None, dict[str, Any] | None]]:
    """Each node's name and its old and new process report; None if silent or restarted."""
    known = {name: report["process"] for name, _, report in before.nodes if report is not None}
    for name, _, report in after.nodes:
        new = report["process"] if report is not None else None
        old = known.get(name)
        if old is not None and new is not None and _restarted(old, new):
            old = None
        yield name, old, new


def _restarted(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """In a container, a restarted process may have the same pid."""
    return bool(old["pid"] != new["pid"] or new["cpu_s"] < old["cpu_s"])


def _now(status: Status) -> Mapping[str, Mapping[str, int]]:
    """Plugin gauges from the leader; queue gauges are summed over the partition leaders."""
    found: dict[str, Counter[str]] = {}
    for name, _, report in status.nodes:
        if report is None:
            continue
        for plugin in report["process"]["answers"]:
            if plugin in report and (name == status.leader or plugin == "queue"):
                counts = {k: value for k, value in report[plugin].items() if type(value) is int}
                found.setdefault(plugin, Counter()).update(counts)
    return found


def _traffic(process: Mapping[str, Any], way: str) -> int:
    return sum(role[way] for role in process["bus"].values())


def _failures(counted: Mapping[str, Any]) -> int:
    return sum(counted["failures"].values())


def _difference(new: list[int], old: list[int] | None) -> list[int]:
    return [a - b for a, b in zip(new, old or [0] * len(new), strict=True)]


def _rate(count: float, seconds: float) -> str:
    return f"{count / seconds:,.0f}"


def _milliseconds(buckets: list[int], q: float) -> str:
    return f"{quantile_s(buckets, q) * 1000:.1f} ms" if sum(buckets) else "-"


def render(before: Sample, after: Sample, width: int) -> Group:
    """One screen for a terminal of this width."""
    nodes = [list(map(Text, row)) for row in node_rates(before, after)]
    protocols = [list(map(Text, row)) for row in protocol_rates(before, after)]
    return Group(
        Text(summary(after.status), style="bold" if after.status.ok else "bold red"),
        to_table(after.status, width),
        fitted_table(RATES, nodes, left=["NODE"], optional=OPTIONAL_COLUMNS, width=width),
        # Only NOW has no fixed width, so only it wraps.
        fitted_table(PROTOCOLS, protocols, left=["PROTOCOL", "NOW"], wrapped="NOW"),
        *([Text(space)] if (space := queue_space(after.status)) else []),
    )


@contextlib.contextmanager
def keys() -> Iterator[int | None]:
    """Put standard input in cbreak mode and yield its descriptor; None if it is not a terminal."""
    if not sys.stdin.isatty():
        yield None
        return
    import termios
    import tty

    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)
    try:
        tty.setcbreak(descriptor)
        yield descriptor
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def _quit_within(descriptor: int | None, seconds: float) -> bool:
    """Sleep, but return True as soon as q is typed."""
    deadline = time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select([] if descriptor is None else [descriptor], [], [], left)
        if readable and descriptor is not None:
            typed = os.read(descriptor, 64)
            if b"q" in typed or b"Q" in typed or not typed:
                return True
    return False


def _sample(observer: Observer) -> Sample:
    status = observer.sample()
    return Sample(time.monotonic(), status)


@click.command()
@endpoints_option
def top(endpoints: str) -> NoReturn:
    """Show live per-second rates of each node. Quit with q or Ctrl-C.

    When the output is not a terminal, print one sample of one second.
    """
    terminal = sys.stdout.isatty()
    console = Console(highlight=False, width=None if terminal else PIPE_WIDTH)
    with checking("--endpoints"):
        sys.exit(_show(console, listed(endpoints), live=terminal))


def _show(console: Console, endpoints: list[str], *, live: bool) -> int:
    """The exit code."""
    with Observer(endpoints) as observer, keys() as descriptor:
        before = _sample(observer)
        _quit_within(None, PERIOD_S)
        after = _sample(observer)
        if not live:
            console.print(render(before, after, console.width))
            return 0 if after.status.ok else 1
        first = render(before, after, console.width)
        with (
            contextlib.suppress(KeyboardInterrupt),
            Live(first, console=console, screen=True, auto_refresh=False) as view,
        ):
            view.refresh()
            while not _quit_within(descriptor, after.at + PERIOD_S - time.monotonic()):
                before, after = after, _sample(observer)
                view.update(render(before, after, console.width), refresh=True)
    return 0
