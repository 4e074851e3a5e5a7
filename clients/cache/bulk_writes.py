"""Splits the keys of `set_many` and `delete_many` into bulk writes, each for one partition."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from operator import itemgetter
from typing import TypeAlias

from ...protocols.mesi.messages import READS_MAX, Delete, DeleteMany, Set, SetMany
from ...protocols.placement.ring import partition_of
from ..arguments import check_name
from ..core.cache.plugin import partition_key

FEW_KEYS = 16
"""So many keys are written singly. Few of them share a partition, and a near cache keeps only the
values of single writes."""

BULK_BYTES = 256 << 10
"""The values of one bulk write. More would save nothing, and delay other calls."""

Many: TypeAlias = SetMany | DeleteMany
"""Here it may have any number of keys, of any partitions."""


def split(many: Many, places: range, partitions: int) -> Iterator[Many | Set | Delete]:
    """Yield the writes of the keys at these places. Raises TypeError or `BadName`."""
    by_group: defaultdict[int, list[int]] = defaultdict(list)
    for place in places:
        key = many.keys[place]
        check_name(key, "cache key")
        by_group[partition_of(partition_key((many.cache, key)), partitions)].append(place)
    for own in by_group.values():
        for run in _runs(many, own):
            yield _write_of(many, run)


def _runs(many: Many, places: list[int]) -> Iterator[list[int]]:
    """Cut places into runs that fit one write."""
    values = many.values if isinstance(many, SetMany) else None
    start = total = 0
    for end, place in enumerate(places):
        size = 0 if values is None else len(values[place])
        total += size
        if end - start == READS_MAX or (total > BULK_BYTES and end > start):
            yield places[start:end]
            start, total = end, size
    yield places[start:]


def _write_of(many: Many, places: list[int]) -> Many | Set | Delete:
    pick = itemgetter(*places)  # It gives a tuple only for several places.
    if isinstance(many, DeleteMany):
        return (DeleteMany if len(places) > 1 else Delete)(many.cache, pick(many.keys))
    kind = SetMany if len(places) > 1 else Set
    return kind(many.cache, pick(many.keys), pick(many.values), pick(many.ttls_us))
