"""Partitioned counters.

Each counter lives in the partition of its name. An acknowledged increment counts exactly once, even
across leader changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Literal

import msgspec

from coterie.protocols.errors import Code
from coterie.protocols.plugin import (
    Failure,
    Message,
    Moment,
    Operation,
    Query,
    Replicated,
    Result,
)
from coterie.protocols.traits import declare

NAMES_MAX = 100_000
"""Counters kept in one partition."""

TOTAL_MAX = (1 << 63) - 1

CHUNK = 1_000


@declare(adds_state=True)
class Count(Operation, frozen=True, tag=0):
    """Add to the counter `name`."""

    name: str
    amount: int = 1


class Look(Query, frozen=True, tag=1):
    """Read the counter `name`."""

    name: str


class Counted(Result, frozen=True, tag=2):
    total: int


class Totals:
    """The state machine of one partition."""

    def __init__(self) -> None:
        self.totals: dict[str, int] = {}

    def apply(self, moment: Moment, count: Count) -> Result:
        if not 0 < len(count.name) <= 255:
            return Failure(Code.MALFORMED, "a counter's name has 1 to 255 characters")
        if count.name not in self.totals and len(self.totals) >= NAMES_MAX:
            return Failure(Code.FULL, f"this partition has {NAMES_MAX} counters; use fewer names")
        total = self.totals.get(count.name, 0) + count.amount
        if not -TOTAL_MAX <= total <= TOTAL_MAX:
            return Failure(Code.FULL, "the counter is at its end")  # 64 bits on the wire
        self.totals[count.name] = total
        return Counted(total)

    def query(self, moment: Moment, look: Any) -> Result:
        return Counted(self.totals.get(look.name, 0))

    def end_session(self, moment: Moment, session: int, limit: int) -> int:
        return 0

    def cancel(self, moment: Moment, result: Result) -> None:
        """Increments are not undone."""

    def wait_state(self, moment: Moment, session: int, number: int) -> Result | None:
        return None

    def snapshot(self) -> Iterable[bytes]:
        rows = list(self.totals.items())
        starts = range(0, len(rows), CHUNK)
        return (msgspec.msgpack.encode(rows[start : start + CHUNK]) for start in starts)

    def restore(self, chunk: bytes) -> None:
        self.totals.update(msgspec.msgpack.decode(chunk, type=list[tuple[str, int]]))

    def restored(self) -> None:
        """Nothing is derived from the totals."""

    def size(self) -> int:
        return len(self.totals)

    def check(self) -> None:
        assert len(self.totals) <= NAMES_MAX


class Tallies(Replicated):
    """The plugin. It has one state machine per partition."""

    name = "tallies"
    version = 1
    messages: Sequence[type[Message]] = (Count, Look, Counted)
    placement: Literal["control", "partitioned"] = "partitioned"

    def resources(self, request: Count | Look) -> list[str]:
        """The names that a rule such as `tallies:web/*:write` must match."""
        return [request.name]

    def machine(self, group: int) -> Totals:
        return Totals()
