"""Counts the parts of a queue's named batches, as they are stored and as they end.

The parts of one put have consecutive ids. So a part is known by its id, and costs no memory.
A dead part has ended, but a redrive revives it for as long as its batch has not finished.
`batching.py` has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Literal

import msgspec
from msgspec.structs import replace

from ..messages import BatchRow, Row
from .packed.pairs import SortedPairs
from .records import header_overhead, size, text_memory
from .usage import Usage

BATCH_BYTES, RANGE_BYTES = 600, 250
"""Memory of a batch besides its texts, and of the ids of one put."""

Outcome = Literal["done", "dead", "cancelled"]


class JobBatch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`ranges` has the first id and the count of each put. `live` parts are stored, and have not
    ended. `changed_us` is the real time of the last put, or of the finish."""

    name: str
    total: int
    digest: int
    then_id: int
    then: Row | None
    changed_us: int
    ranges: tuple[tuple[int, int], ...] = ()
    stored: int = 0
    live: int = 0
    done: int = 0
    dead: int = 0
    is_stopped: bool = False
    is_finished: bool = False

    @property
    def is_incomplete(self) -> bool:
        """Whether its producer has yet to store some parts."""
        return self.stored < self.total and not self.is_stopped

    @property
    def memory(self) -> int:
        then = size(self.then) + header_overhead(self.then) if self.then else 0
        return BATCH_BYTES + text_memory(self.name) + then + RANGE_BYTES * len(self.ranges)

    def ids_below(self, bound: int) -> Iterator[int]:
        """Yield the ids of its parts, the highest first."""
        for first, count in reversed(self.ranges):
            yield from range(min(first + count, bound) - 1, first - 1, -1)

    def row(self, now_us: int) -> BatchRow:
        counted = self.total if self.is_stopped else self.stored
        cancelled = counted - self.live - self.done - self.dead
        return BatchRow(
            self.name, self.total, self.stored, self.done, self.dead, cancelled, self.is_finished,
            max(0, now_us - self.changed_us),
        )  # fmt: skip


class JobBatches:
    """`unfinished` and `finished`, with their order, are replicated state."""

    __slots__ = (
        "_counts", "_names", "_queue", "_usage", "_with_ending", "ending", "finished",
        "incomplete", "unfinished",
    )  # fmt: skip

    def __init__(self, queue: str, with_ending: dict[str, None], usage: Usage) -> None:
        """It adds `queue` to `with_ending` whenever it adds a batch to `ending`."""
        self._queue = queue
        self._with_ending = with_ending
        self.unfinished: dict[str, JobBatch] = {}
        self.finished: dict[str, JobBatch] = {}
        self.incomplete: dict[str, None] = {}
        self.ending: dict[str, None] = {}
        """The batches that the present operation may have finished."""
        self._counts = SortedPairs("QQ")
        self._names: dict[int, str] = {}
        """By the first id of each range of an unfinished batch, as `_counts` is."""
        self._usage = usage

    def __iter__(self) -> Iterator[JobBatch]:
        yield from self.unfinished.values()
        yield from self.finished.values()

    def get(self, name: str) -> JobBatch | None:
        return self.unfinished.get(name) or self.finished.get(name)

    def set(self, batch: JobBatch) -> None:
        """Store a batch. Its ranges begin with those that it had."""
        name, old = batch.name, self.unfinished.get(batch.name)
        known = old.ranges if old else ()
        self._usage.add_fixed(batch.memory - (old.memory if old else 0))
        if batch.is_finished:
            self.unfinished.pop(name, None)
            self.finished[name] = batch
            for first, count in known:
                self._counts.remove(first, count)
                del self._names[first]
        else:
            for first, count in batch.ranges[len(known) :]:
                self._counts.add(first, count)
                self._names[first] = name
        if batch.is_incomplete:
            self.incomplete[name] = None
        else:
            self.incomplete.pop(name, None)
        if not batch.is_finished:
            self._set_counts(batch)

    def _set_counts(self, batch: JobBatch) -> None:
        self.unfinished[batch.name] = batch
        if not (batch.live or batch.is_incomplete):
            self.ending[batch.name] = self._with_ending[self._queue] = None

    def stop(self, name: str) -> int:
        """Cancel the parts that a batch has yet to store, and return how many."""
        if name not in self.incomplete:
            return 0
        self.set(batch := replace(self.unfinished[name], is_stopped=True))
        return batch.total - batch.stored

    def forget(self, name: str) -> None:
        """Remove a finished batch."""
        self._usage.add_fixed(-self.finished.pop(name).memory)

    def parts_among(self, ids: Iterable[int]) -> dict[str, int]:
        """Count these messages by their unfinished batch."""
        found: dict[str, int] = {}
        first = count = 0
        for message in ids if self._names else ():
            if not first <= message < first + count:
                first, count = next(self._counts.below(message + 1, 0), (0, 0))
            if message < first + count:
                name = self._names[first]
                found[name] = found.get(name, 0) + 1
        return found

    def on_ended(self, ids: Iterable[int], outcome: Outcome, sign: int = 1) -> None:
        """Count the parts among these messages. `sign` -1 revives them."""
        for name, count in self.parts_among(ids).items():
            batch, count = self.unfinished[name], sign * count
            done, dead = count * (outcome == "done"), count * (outcome == "dead")
            live = batch.live - count
            self._set_counts(
                replace(batch, live=live, done=batch.done + done, dead=batch.dead + dead)
            )

    def on_purge(self, leased: Iterable[int]) -> None:
        """End all parts but these."""
        left = self.parts_among(leased)
        for name, batch in self.unfinished.items():
            self._set_counts(replace(batch, live=left.get(name, 0)))

    def latest(self, count: int) -> list[JobBatch]:
        """The unfinished ones that began last, and then those that finished last."""
        some = list(islice(reversed(self.unfinished.values()), count))
        return some + list(islice(reversed(self.finished.values()), count - len(some)))

    def memory(self) -> int:
        return sum(batch.memory for batch in self)

    def check(self, live: Iterable[int]) -> None:
        ranges = {one: name for name, batch in self.unfinished.items() for one in batch.ranges}
        assert list(self._counts) == sorted(ranges)
        assert self._names == {first: name for (first, _), name in ranges.items()}
        assert list(self.incomplete) == [one.name for one in self if one.is_incomplete]
        assert self.parts_among(live) == {one.name: one.live for one in self if one.live}
        assert all(one.live or one.is_incomplete for one in self.unfinished.values())
        assert not self.ending
