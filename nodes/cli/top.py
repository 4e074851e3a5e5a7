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
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple, NoReturn

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from ...clients.cli.console import EscapingConsole
from ...clients.config.parsing import describe_bytes
from ..admin.report import Process, Responses, Traffic
from ..admin.status import Observer, Status, fitted_table, queue_space, summary, to_table
from ..monitoring.counters import quantile_s
from .common import checking, endpoints_option, listed

PERIOD_S = 1.0
PIPE_WIDTH = 160
"""Width when the output is not a terminal."""

RATES = (
    "NODE", "OPS/S", "TURNS/S", "OPS/TURN", "FRAMES IN/S", "FRAMES OUT/S", "IN/S", "OUT/S",
    "DROPPED/S", "CPU",
)  # fmt: skip
OPTIONAL_COLUMNS = ("OPS/TURN", "TURNS/S", "FRAMES IN/S", "FRAMES OUT/S", "IN/S", "OUT/S")
PROTOCOLS = ("PROTOCOL", "ANSWERS/S", "P50", "P99", "FAILURES/S", "NOW")

NAMES = {"mesi": "cache", "_users": "user"}
"""The words of the command line for plugins that have another name."""

GAUGES = {
    "lock": {"held": "held", "waits": "waiting"},
    "queue": {"ready": "ready", "leased": "leased", "dead": "dead"},
    "mesi": {"keys": "stored", "bytes": ""},
    "session": {"sessions": "open"},
}
"""The protocols that always have a row, and the labels of what NOW shows. Others have a row while
they respond to requests."""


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
        turns = new.turns - old.turns
        operations = new.operations - old.operations
        traffic = _traffic_between(old, new)
        rows.append([
            name,
            _rate(operations, seconds),
            _rate(turns, seconds),
            f"{operations / turns:.1f}" if turns else "-",
            _rate(traffic.frames_in, seconds),
            _rate(traffic.frames_out, seconds),
            describe_bytes(round(traffic.bytes_in / seconds)),
            describe_bytes(round(traffic.bytes_out / seconds)),
            _rate(sum(new.dropped.values()) - sum(old.dropped.values()), seconds),
            f"{100 * (new.cpu_s - old.cpu_s) / seconds:.0f} %",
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
        for plugin, counted in new.answers.items():
            known = old.answers.get(plugin, Responses())
            buckets = _difference(counted.answer.buckets, known.answer.buckets)
            total = responses.setdefault(plugin, [0] * len(buckets))
            responses[plugin] = [a + b for a, b in zip(total, buckets, strict=True)]
            failed = _failures(counted) - _failures(known)
            failures[plugin] = failures.get(plugin, 0) + failed
            done = counted.operations - known.operations
            operations[plugin] = operations.get(plugin, 0) + done
    now = _now(after.status)
    usual = [plugin for plugin in GAUGES if responses and (plugin in now or plugin in responses)]
    others = sorted(p for p in responses if p not in usual and (operations[p] or failures[p]))
    return [
        [
            NAMES.get(plugin, plugin),
            _rate(operations.get(plugin, 0), seconds),
            *(_milliseconds(responses.get(plugin, []), q) for q in (0.50, 0.99)),
            _rate(failures.get(plugin, 0), seconds),
            # In an outage, the sums lack the partitions that have no leader.
            _describe_gauges(plugin, now.get(plugin, {})) if after.status.available else "-",
        ]
        for plugin in (*usual, *others)
    ]


def _describe_gauges(plugin: str, gauges: Mapping[str, int]) -> str:
    labels = GAUGES.get(plugin) or {key: key.replace("_", " ") for key in gauges}
    return ", ".join(
        f"{describe_bytes(gauges[key]) if 'bytes' in key else _count(gauges[key])} {label}".strip()
        for key, label in labels.items()
        if key in gauges
    )


def _count(count: int) -> str:
    for unit, size in (("G", 10**9), ("M", 10**6), ("k", 10**3)):
        if count >= 10 * size:
            return f"{count // size}{unit}"
    return str(count)


def _pairs(before: Status, after: Status) -> Iterator[tuple[str, Process | None, Process | None]]:
    """Each node's name and its old and new process report; None if silent or restarted."""
    known = {name: report.process for name, _, report in before.nodes if report is not None}
    for name, _, report in after.nodes:
        new = report.process if report is not None else None
        old = known.get(name)
        if old is not None and new is not None and _restarted(old, new):
            old = None
        yield name, old, new


def _restarted(old: Process, new: Process) -> bool:
    """In a container, a restarted process may have the same pid."""
    return old.pid != new.pid or new.cpu_s < old.cpu_s


def _now(status: Status) -> Mapping[str, Mapping[str, int]]:
    """Plugin gauges from the leader. Those of queues and caches are summed over the partitions."""
    totals: dict[str, Counter[str]] = {}
    for name, _, report in status.nodes:
        if report is None:
            continue
        for plugin in dict.fromkeys([*GAUGES, *report.process.answers]):
            gauges = report.gauges(plugin)
            if gauges is not None and (name == status.leader or plugin in ("queue", "mesi")):
                totals.setdefault(plugin, Counter()).update(gauges)
    return totals


def _traffic_between(old: Process, new: Process) -> Traffic:
    """What passed through all of a node's sockets between two reports."""

    def growth(figure: Callable[[Traffic], int]) -> int:
        return sum(map(figure, new.bus.values())) - sum(map(figure, old.bus.values()))

    return Traffic(
        frames_in=growth(lambda role: role.frames_in),
        frames_out=growth(lambda role: role.frames_out),
        bytes_in=growth(lambda role: role.bytes_in),
        bytes_out=growth(lambda role: role.bytes_out),
    )


def _failures(counted: Responses) -> int:
    return sum(counted.failures.values())


def _difference(new: list[int], old: list[int]) -> list[int]:
    return [a - b for a, b in zip(new, old or [0] * len(new), strict=True)]


def _rate(count: float, seconds: float) -> str:
    return f"{count / seconds:,.0f}"


def _milliseconds(buckets: list[int], q: float) -> str:
    return f"{quantile_s(buckets, q) * 1000:.1f} ms" if sum(buckets) else "-"


def render(before: Sample, after: Sample, console: Console, height: int | None = None) -> Group:
    """One screen. If `height` lines are too few, the last tables are left out."""
    nodes = [list(map(Text, row)) for row in node_rates(before, after)]
    protocols = [list(map(Text, row)) for row in protocol_rates(before, after)]
    width = console.width
    sections: dict[str, RenderableType] = {
        # Only NOW has no fixed width, so only it wraps.
        "protocols": fitted_table(PROTOCOLS, protocols, left=["PROTOCOL", "NOW"], wrapped="NOW"),
        "rates": fitted_table(RATES, nodes, left=["NODE"], optional=OPTIONAL_COLUMNS, width=width),
        "nodes": to_table(after.status, width),
    }
    if space := queue_space(after.status):
        sections["queue space"] = Text(space)
    head = Text(summary(after.status), style="bold" if after.status.ok else "bold red")
    hidden: list[str] = []
    while True:
        parts = [head, *(part for section in sections.values() for part in ("", section))]
        if hidden:
            parts.append(Text(f"no room for: {', '.join(hidden)}", style="dim"))
        screen = Group(*parts)
        if height is None or len(sections) == 1 or len(console.render_lines(screen)) <= height:
            return screen
        hidden.insert(0, sections.popitem()[0])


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
    console = EscapingConsole(width=None if terminal else PIPE_WIDTH)
    with checking("--endpoints"):
        sys.exit(_show(console, listed(endpoints), live=terminal))


def _show(console: Console, endpoints: list[str], *, live: bool) -> int:
    """The exit code."""
    with Observer(endpoints) as observer, keys() as descriptor:
        before = _sample(observer)
        _quit_within(None, PERIOD_S)
        after = _sample(observer)
        if not live:
            console.print(render(before, after, console))
            return 0 if after.status.ok else 1
        first = render(before, after, console, console.height)
        with (
            contextlib.suppress(KeyboardInterrupt),
            Live(first, console=console, screen=True, auto_refresh=False) as view,
        ):
            view.refresh()
            while not _quit_within(descriptor, after.at + PERIOD_S - time.monotonic()):
                before, after = after, _sample(observer)
                view.update(render(before, after, console, console.height), refresh=True)
    return 0
