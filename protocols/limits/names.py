"""Shares a table of names among their prefixes.

A table does not know who created a name, so a *prefix* stands for its user: `shop.` for
`shop.orders/1234`. The reserve comes on top of a table's limit, which stored data may have filled.
Its first half is also open to a large prefix, for a rare *series* such as `shop.worker@`. So the
site that filled a table can still start the programs that empty it.

State machines decide by these counts, so a change needs a new cluster version.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from itertools import islice
from typing import TypeVar

from .catalog import Largest, allowance_of, reserve_of

T = TypeVar("T")

SAMPLES = 1_000

SESSION_ALLOWANCE = 100
"""Where names belong to sessions, the reserve is for those with at most this many."""

PREFIX_ALLOWANCE = 1_000
"""A node that is short of memory keeps its reserve for prefixes with fewer names."""

_ID = re.compile(r"[0-9a-fA-F]{8}|[0-9]{3}|[0-9]+$")
_SEGMENTS = re.compile(r"(.?[^-/.:_@ ]*.?)[^-/.:_@ ]*.?")


def _prefix_and_series(name: str) -> tuple[str, str]:
    """The first segment of a name, and the first two. Both end before a number or a hex id."""
    found = _SEGMENTS.match(_ID.split(name, maxsplit=1)[0])
    assert found is not None
    return found[1], found[0]


def prefix_of(name: str) -> str:
    return _prefix_and_series(name)[0]


def limit_for_session(held: int, limit: int, has_reserve: bool) -> int:
    """The size to which a session may fill a table, if it then holds `held` names."""
    is_small = held <= min(SESSION_ALLOWANCE, allowance_of(limit))
    return limit + reserve_of(limit) if has_reserve and is_small else limit


class Prefixes:
    """Counts a table's names. It is derived from them, and is not part of a snapshot."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.counts: dict[str, int] = {}
        self._series: dict[str, int] = {}
        for name in names:
            self.add(name)

    def add(self, name: str, change: int = 1) -> None:
        for counts, key in zip((self.counts, self._series), _prefix_and_series(name), strict=True):
            counts[key] = counts.get(key, 0) + change
            if not counts[key]:
                del counts[key]

    def remove(self, name: str) -> None:
        self.add(name, -1)

    def admits(self, name: str, used: int, limit: int, has_reserve: bool) -> bool:
        """Whether a table with `used` names takes this new one."""
        if used < limit:
            return True
        reserve, allowance = reserve_of(limit) if has_reserve else 0, allowance_of(limit)
        prefix, series = _prefix_and_series(name)
        if used < limit + reserve // 2:
            return self._series.get(series, 0) < allowance
        return used < limit + reserve and self.counts.get(prefix, 0) < allowance

    def has_few(self, name: str, allowance: int = PREFIX_ALLOWANCE) -> bool:
        """Whether fewer than `allowance` names have the prefix of this one."""
        return self.counts.get(prefix_of(name), 0) < allowance

    def largest(self) -> Largest:
        name = max(self.counts, key=self.counts.__getitem__, default="")
        return Largest(name, self.counts.get(name, 0))


def sample(items: Iterable[T], total: int) -> list[T]:
    return list(islice(items, 0, None, total // SAMPLES + 1))


def commonest_prefix(names: Collection[str], total: int) -> Largest:
    """An estimate from a `sample` of `total` names, for a table without `Prefixes`."""
    for prefix, count in Counter(map(prefix_of, names)).most_common(1):
        return Largest(prefix, count * total // len(names))
    return Largest()
