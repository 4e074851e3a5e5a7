"""Checks the history of a write-back key, whose one writer sets it to rising numbers.

The writer may be a process and its forked children, if they take turns.

Actions: `set(value)` returns its version, 0 if it was local; `get` returns the value or None;
`flush`; and `lost`, when the writer got `DirtyLost` for the key. Times are nanoseconds.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Sequence
from typing import Any

from ....protocols.mesi.cacher.dirty import MARGIN_S
from .history import Record
from .store_losses import Loss, between

LEASED_NS = int(0.97 * MARGIN_S * 1e9)
"""The writer's lease holds for at least this long after a local write."""


def stale_read(history: Sequence[Record], evicts: bool, refused: Collection[int] = ()) -> str:
    """Describe a read that missed a stored write, or a local one whose lease held. "" if none.

    `refused` are the values whose write-back was refused, which ends ownership before the lease.
    """
    records: list[Any] = sorted(history, key=lambda record: record.returned or 0)
    # These may take effect at any later time.
    unknown = {r.arguments["value"] for r in records if r.action == "set" and r.outcome != "done"}
    writer = {r.process for r in records if r.action == "set"}
    refusals = [r for r in records if r.action == "set" and r.arguments["value"] in refused]
    owner = ""  # A flush stores only the local value of its own process.
    lost_at = -1
    times = [-1]
    # At each time: the highest stored value, the latest local one, and the end of its lease.
    states = [(0, 0, 0)]
    for record in records:
        if record.outcome != "done":
            continue
        if record.action == "get":
            stored, local, leased_until = states[bisect_left(times, record.invoked) - 1]
            # A read that was still waiting when the write was lost may be ordered after the loss.
            protected = lost_at < record.invoked and record.returned < leased_until
            full = any(
                r.arguments["value"] >= local and r.invoked <= record.returned for r in refusals
            )
            floor = max(stored, local if protected and not full else 0)
            excused = record.result in unknown or (evicts and record.result is None)
            if (record.result or 0) < floor and not excused:
                return f"{record.process} reads {record.result} from {record.key} after {floor}"
        stored, local, leased_until = states[-1]
        if record.action == "set" and record.result:
            stored = max(stored, record.arguments["value"])
        elif record.action == "set":
            local, leased_until = record.arguments["value"], record.invoked + LEASED_NS
            owner = record.process
        elif record.action == "flush":
            stored = max(stored, local if record.process == owner else 0)
        elif record.action == "lost":
            local, lost_at = 0, record.returned
        elif record.process not in writer:
            stored = max(stored, record.result or 0)
        times.append(record.returned)
        states.append((stored, local, leased_until))
    return ""


def stale_read_between(history: Sequence[Record], losses: Sequence[Loss]) -> str:
    """Like `stale_read` for a durable key, in each period in which its store lost nothing."""
    for start, end in between(losses):
        part = [r for r in history if r.until is None or start < r.invoked <= r.until < end]
        if text := stale_read(part, evicts=False):
            return text
    return ""
