"""Keeps a durable cache with `max_bytes` from evicting the keys that are in use.

Replicas evict in the order of the log, which has no reads. So as a row nears eviction, the home
makes it a *candidate* and notes whether it is read. If so, a `MarkUsed` moves it to the end of the
order. That command goes ahead of the cache's next write, and shares its commit.

A home does not see the hits of cachers. Nor does it help to know who holds a line: a writer's near
cache holds all that it has written. So the home revokes a candidate's lines, and whoever still uses
the key fetches it once more. That takes time, which is why the home cannot decide at the eviction.
This is the two-handed clock of BSD's page daemon.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice

from ... import features
from ...plugin import Failure, Result
from ..messages import MarkUsed
from ..state.candidates import Candidates
from ..state.table import Table
from .backend import Callback, Host, internal_command
from .ceilings import Ceilings

LIMIT_DIVISOR = 2
"""A row is a candidate once half of the cache's limit is all that separates it from eviction."""

PACE = 4
"""A write adds candidates of at most so many times its own size. Otherwise each write to a cache
whose keys are all in use would revoke half of its lines."""

CANDIDATES_MAX = 100_000
"""Per cache. Finding the rows after them takes a pass over them all."""

PASSES = 16
"""While the candidates are replaced once, the home makes about so many such passes."""

MARKED_MAX = 1_000
"""The keys of one `MarkUsed`. Further ones wait for the next write."""


class SecondChances:
    def __init__(self, home: Host, ceilings: Ceilings) -> None:
        self._home = home
        self._ceilings = ceilings
        self._written: dict[str, int] = {}
        """By cache, the memory of the writes that are about to be proposed."""

    def on_write(self, cache: str, memory: int) -> None:
        self._written[cache] = self._written.get(cache, 0) + memory

    def propose(self) -> None:
        """Call it before the writes are proposed."""
        home = self._home
        while self._written:
            cache, written = self._written.popitem()
            table = home.machine.tables.get(cache)
            if table is None or not home.port.moment(home.group).supports(features.SECOND_CHANCES):
                continue
            wanted = table.memory + written - self._ceilings.of(cache) // LIMIT_DIVISOR
            if table.candidates is None and wanted > 0:
                table.candidates = Candidates()
            if (candidates := table.candidates) is not None:
                wanted = min(wanted, candidates.memory + PACE * written)
                self._add_candidates(cache, table, candidates, wanted)
                self._mark_used(cache, candidates)

    def _add_candidates(
        self, cache: str, table: Table, candidates: Candidates, memory: int
    ) -> None:
        """Add rows until the candidates have this much memory."""
        most = min(CANDIDATES_MAX, len(table.rows))
        while candidates.memory < memory and (count := len(candidates.sizes)) < most:
            if not candidates.following:
                keys = list(islice(table.rows, count, count + count // PASSES + 1))
                candidates.following = dict.fromkeys(reversed(keys))
            key, _ = candidates.following.popitem()
            candidates.add(key, len(key) + len(table.rows[key]) + table.row_bytes)
            self._home.revoke((cache, key))

    def _mark_used(self, cache: str, candidates: Candidates) -> None:
        home, read = self._home, candidates.read
        if keys := tuple([read.popitem(last=False)[0] for _ in range(min(len(read), MARKED_MAX))]):
            token = Callback(home, partial(_on_marked, candidates, keys))
            home.port.propose(home.group, internal_command(MarkUsed(cache, keys)), token)


def _on_marked(
    candidates: Candidates, keys: Sequence[str], results: Sequence[Result] | Failure
) -> None:
    """A cacher that has its line again does not fetch it a second time."""
    if isinstance(results, Failure):
        for key in keys:
            candidates.on_read(key)
