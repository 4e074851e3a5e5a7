"""Prints what `coterie queue why` has found."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

import click

from ..queues.diagnosis import duration
from ..queues.report import Backlog, QueueReport, Worker, describe_failure
from ..queues.tasks.envelopes import decode
from ..queues.views import GroupBacklog, PeekedMessage
from .common import escaped, table


def echo_report(report: QueueReport, stats: Mapping[str, Any], rates: Mapping[str, float]) -> None:
    found = report.diagnosis
    click.echo(escaped(f"{found.state.upper()}: {found.sentence}"))
    if found.next_step:
        click.echo(f"Next: {found.next_step}")
    counts = [f"{stats[key]:,} {key}" for key in ("ready", "delayed", "leased", "dead")]
    click.echo("\nMessages:   " + ", ".join(counts))
    totals = [f"{stats[key]:,} {key}" for key in ("put", "acked", "expired", "dropped")]
    click.echo("So far:     " + ", ".join(totals))
    if report.outcomes_unknown:  # A rate of 0 would not show that the tasks succeed.
        rates = {key: rate for key, rate in rates.items() if rate or key != "failed"}
    click.echo("Per second: " + ", ".join(f"{rate:,.1f} {key}" for key, rate in rates.items()))
    verb = "held" if report.outcomes_unknown else "running"
    _section(
        f"Workers ({report.more_workers:,} more not shown)" if report.more_workers else "Workers",
        ("NAME", "ADDRESS", "STATE", "LEASED"),
        [(w.name, w.address, _state(w), w.leased) for w in report.workers],
    )
    _section(
        f"Longest-{verb} jobs",
        ("ID", verb.upper(), "DELIVERIES", "WORKER", "ADDRESS", "GROUP"),
        [
            (j.id, duration(j.seconds), j.deliveries, j.worker, j.address, j.group)
            for j in report.jobs
        ],
    )
    if report.backlogs:
        click.echo("\nLargest groups")
        echo_backlogs(report.backlogs)
    _section(
        "Latest batches",
        ("BATCH", "PARTS", "STORED", "DONE", "DEAD", "CANCELLED"),
        [(b.name, b.total, b.stored, b.done, b.dead, b.cancelled) for b in report.batches],
    )
    _section(
        "Blocked groups",
        ("GROUP", "WAITING", "BEHIND", "STATE", "AGE", "WORKER"),
        [(g.group, g.waiting, g.head, g.state, duration(g.age), g.worker) for g in report.groups],
    )
    causes = [(one.count, one.cause) for one in report.dead_causes]
    _section("Dead letters by cause", ("COUNT", "CAUSE"), causes)


def echo_backlogs(groups: Sequence[Backlog | GroupBacklog]) -> None:
    rows = [
        (one.name, str(one.waiting), str(one.running), duration(one.oldest), one.limit or "-")
        for one in groups
    ]
    table(("GROUP", "WAITING", "RUNNING", "OLDEST", "LIMIT"), rows)


def echo_failures(title: str, messages: Sequence[PeekedMessage]) -> None:
    head: tuple[str, ...] = ("ID", "DELIVERIES", "FAILED", "WORKER", "CAUSE")
    rows: list[tuple[object, ...]] = [(m.id, m.deliveries, *failure_cells(m)) for m in messages]
    if any(tasks := [decode(message.body, {}) for message in messages]):
        calls = [task.call if task else "" for task in tasks]
        head, rows = (*head, "TASK"), [(*row, call) for row, call in zip(rows, calls, strict=True)]
    _section(title, head, rows)


def failure_cells(message: PeekedMessage) -> tuple[str, str, str]:
    """When, where and why a message last failed."""
    if (last := message.failure) is None:
        return "", "", message.reason
    return f"{duration(time.time() - last.at)} ago", last.worker, describe_failure(message)


def _state(worker: Worker) -> str:
    return "gone" if not worker.consumers else "has room" if worker.idle else "busy"


def _section(title: str, head: tuple[str, ...], rows: Sequence[tuple[object, ...]]) -> None:
    if rows:
        click.echo(f"\n{title}")
        table(head, [tuple(str(cell) or "-" for cell in row) for row in rows])
