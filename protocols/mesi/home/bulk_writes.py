"""A *bulk write* sets or deletes many keys of one partition in one operation.

It must take its turn on each key as a single write does, so the scheduler splits it into *parts*.
A key that is in use has a part of its own, so a slow holder delays the readers of that key alone.
That part joins a batch as a single write does, so many writers of the same keys share a commit.
All other keys share one part, and that is where the saving comes from.

The backend gets the operation once all parts have begun. The client gets the response once all have
finished. Bulk writes cannot deadlock: each queues on all its keys at once, and waits only for
batches of earlier writes. A part never waits for a clear, because that waits for the other parts.

A home with a remote store takes no bulk writes. No write joins a batch there, so overlapping ones
would run one after another, each holding all its keys while it waits.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...plugin import Request
from ..messages import Name
from .backend import Write


class BulkWrite(Write):
    """A `SetMany` or `DeleteMany` in progress. Its `name` is that of its first key."""

    __slots__ = ("part_names", "unbegun", "unfinished")

    def __init__(self, request: Request, position: int, began_at: float) -> None:
        super().__init__(request, position, began_at)
        self.name = (self.operation.cache, self.operation.keys[0])
        self.part_names: list[Name] = []
        self.unbegun = self.unfinished = 0
        """Counts of parts."""

    def names(self) -> list[Name]:
        cache = self.operation.cache
        return [(cache, key) for key in self.operation.keys]

    def split(self, used: Sequence[Name], idle: Sequence[Name]) -> list[Part]:
        """Return one part for all `idle` names, and one for each of the `used` ones."""
        parts = [Part(self, idle[0], idle[1:])] if idle else []
        parts += [Part(self, name) for name in used]
        self.part_names = [part.name for part in parts]
        self.unbegun = self.unfinished = len(parts)
        return parts


class Part(Write):
    """Stands for a bulk write in the batch of `name`. That batch also covers the `others`, which
    nobody holds or waits for."""

    __slots__ = ("others", "whole")

    def __init__(self, whole: BulkWrite, name: Name, others: Sequence[Name] = ()) -> None:
        super().__init__(whole.request, whole.position, whole.began_at)
        self.name = name
        self.others = others
        self.whole = whole
