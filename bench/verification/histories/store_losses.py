"""Checks a durable cache key whose Redis store lost data, by the rules of docs/redis-store.md.

Between two losses the key must be linearizable, from whatever the loss left: `between` gives these
parts of its history. `wrong_read` checks what a loss may leave, and the reads made during it:

- A flush may make any key absent, but brings back no older value.
- A rollback, such as a failover, may undo only the writes that the surviving copy could lack.

The records are those of `Register`, and all written values differ.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

from .history import Record
from .queues import Violation


class Loss(NamedTuple):
    """A period in which the store may lose writes and caches may still hold them.

    The store that survives a rollback has every write that returned before `began`. By `ended`,
    every partition has written to the surviving store, so it has dropped the lost lines.
    """

    kind: Literal["flush", "rollback"]
    began: int
    ended: int


def between(losses: Sequence[Loss]) -> Iterator[tuple[float, float]]:
    """The periods without a loss. The losses are in order and do not overlap."""
    starts = [-math.inf, *(loss.ended for loss in losses)]
    return zip(starts, [*(loss.began for loss in losses), math.inf], strict=True)


def wrong_read(records: Sequence[Record], losses: Sequence[Loss]) -> Violation | None:
    """Find a read that missed a write which no loss excuses."""
    history: list[Any] = [record for record in records if record.outcome != "refused"]
    sources = {r.arguments["value"]: r for r in history if "value" in r.arguments}
    deletes = [record for record in history if record.action == "delete"]
    writes = [record for record in history if _changed_the_key(record)]
    for read in history:
        if read.action != "get" or read.outcome != "done":
            continue
        possible = [loss for loss in losses if loss.began <= read.returned]
        kept = [w for w in writes if w.returned < read.invoked and not _undone(w, possible)]
        latest = max(kept, key=lambda write: write.invoked, default=None)
        if read.result is None:
            if latest is None or _flushed(latest, possible):
                continue
            if not any(_may_follow(d, latest) and d.invoked <= read.returned for d in deletes):
                return Violation("lost", "no flush or failover explains the miss", [latest, read])
        elif isinstance(value := read.result["value"], str):  # Counters repeat their values.
            source = sources.get(value)
            if source is None or source.invoked > read.returned:
                return Violation("invented", f"nobody had written {value!r}", [read])
            if latest is not None and not _may_follow(source, latest):
                text = f"{value!r} was overwritten by a write that the store kept"
                return Violation("stale", text, [source, latest, read])
    return None


def _changed_the_key(record: Record) -> bool:
    if record.outcome != "done" or record.action == "get":
        return False
    return record.action in ("set", "incr") or bool(record.result)


def _may_follow(write: Record, other: Record) -> bool:
    return write.until is None or write.until >= other.invoked


def _undone(write: Any, losses: Sequence[Loss]) -> bool:
    return any(
        kind == "rollback" and write.returned >= began and write.invoked <= ended
        for kind, began, ended in losses
    )


def _flushed(write: Record, losses: Sequence[Loss]) -> bool:
    return any(kind == "flush" and write.invoked <= ended for kind, _, ended in losses)
