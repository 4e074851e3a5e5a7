"""Checks a queue whose leases never expire and whose consumers never return a message.

- redelivered: a job was taken from a worker that had been connected while it ran the job.
- leased without a holder: leases remain although the program has settled all its messages.

A prefetched job may be recalled until the cluster learns that it began. So a job counts as
*confirmed* only once its worker has been connected for a while, as shown by an unbroken series of
accepted extensions. Load only breaks such a series, and so cannot cause a false alarm.

Records: `start` and `extend` take {"body", "token"}; `extend` returns whether the lease was still
valid. `audit` returns the number of leases at the end. Times are nanoseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from .history import Record
from .queues import Violation

CONNECTED_NS = 1_500_000_000
"""The time that a connected client gets to report that it began a job."""

GAP_NS = 1_000_000_000
"""A longer wait between two accepted extensions breaks the series."""


class JobsVerdict(msgspec.Struct):
    confirmed: int = 0
    outlasted: int = 0
    """Confirmed jobs that ran while a call of their worker timed out."""
    audited: bool = False
    violations: list[Violation] = []


def check_jobs(records: Iterable[Record]) -> JobsVerdict:
    verdict = JobsVerdict()
    starts: dict[str, list[Any]] = {}
    extensions: dict[tuple[str, int], list[Record]] = {}
    history: list[Any] = sorted(records, key=lambda record: record.invoked)
    for record in history:
        job = record.arguments
        if record.action == "start":
            starts.setdefault(job["body"], []).append(record)
        elif record.action == "extend":
            extensions.setdefault((job["body"], job["token"]), []).append(record)
        elif record.outcome == "done":
            verdict.audited = True
            if record.result:
                text = f"{record.result} messages stay leased, and the program has none"
                verdict.violations.append(Violation("leased without a holder", text, [record]))
    for (body, token), own in extensions.items():
        if confirmation := _confirmation(own):
            verdict.confirmed += 1
            verdict.outlasted += any(r.returned and r.outcome != "done" for r in own)
            taken = [record for record in own if record.result is False]
            taken += [r for r in starts.get(body, ()) if r.arguments["token"] > token]
            if taken:
                text = f"{body!r} was taken from a worker that was running it and connected"
                verdict.violations.append(Violation("redelivered", text, [*confirmation, *taken]))
    return verdict


def _confirmation(extensions: Sequence[Any]) -> list[Record]:
    """The first and last of the earliest series that lasts `CONNECTED_NS`, or nothing."""
    series: list[Any] = []
    for record in extensions:
        if record.result is not True:
            series = []
            continue
        if series and record.returned - series[-1].returned > GAP_NS:
            series = []
        series.append(record)
        if record.invoked - series[0].returned >= CONNECTED_NS:
            return [series[0], record]
    return []
