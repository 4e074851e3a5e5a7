"""A map from message ids to values, in insertion order, that compresses its older entries.

As objects, a sealed record takes over 500 bytes. Neighbours differ in few of them, so a *page* of
records takes about 25 for each. New entries are objects, and a queue that stays in memory never
gets a page.

Pages are immutable, so a snapshot copies only their list. A removal clears a bit. Once half of a
page is gone it is rewritten, together with a neighbour that fits.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from heapq import merge, nsmallest
from itertools import chain, islice, repeat
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
from msgspec import Raw

from ..usage import Usage
from .pairs import SortedPairs

PAGE_BYTES = 32 << 10
"""A page ends at this size, or at its `Packing.page_entries`."""

PAGE_OVERHEAD_BYTES, ENTRY_BYTES = 230, 14
"""Measured memory of a page besides its data, and of an entry in the index of ids."""

V = TypeVar("V")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[list[int], list[Raw]]).decode
_PLACEHOLDER = Raw(_encode(None))


def _fastest_views() -> type[dict[Any, Any]]:
    """`dict` if its methods read an `OrderedDict` that was never reordered, as CPython's do.

    They skip entries 15 times faster, and copy them without a lookup for each.
    """
    probe = OrderedDict((key, -key) for key in (3, 1, 4, 2))
    probe.popitem(last=False)
    del probe[4]
    probe[0] = 0
    probe[1] = 9
    return dict if list(dict.items(probe)) == list(probe.items()) else OrderedDict


_VIEWS = _fastest_views()


class Packing(NamedTuple, Generic[V]):
    """`saving` is the charged memory that a value gives up in a page, or 0 if it must stay an
    object. Longer pages take less memory, but reading one entry decompresses all of them."""

    decode: Callable[[Raw], V]
    saving: Callable[[V], int]
    page_entries: int


class Page(msgspec.Struct, frozen=True, gc=False):
    """`data` has `slots` entries, of `size` bytes before compression. `live` has a bit for each
    that is still in the map."""

    data: bytes
    slots: int
    size: int
    live: int

    @classmethod
    def of(cls, entries: dict[int, Raw]) -> Page:
        return cls.compress(_encode((list(entries), list(entries.values()))), len(entries))

    @classmethod
    def compress(cls, plain: bytes, slots: int) -> Page:
        # By default, zlib spends most of its time clearing tables that a page never fills.
        packer = zlib.compressobj(level=1, memLevel=4)
        return cls(packer.compress(plain) + packer.flush(), slots, len(plain), (1 << slots) - 1)

    @property
    def memory(self) -> int:
        return PAGE_OVERHEAD_BYTES + len(self.data) + ENTRY_BYTES * self.live.bit_count()

    def fill(self, entries_max: int) -> float:
        """The part of a full page that its live entries would take."""
        return self.live.bit_count() * max(1 / entries_max, self.size / self.slots / PAGE_BYTES)

    def entries(self) -> Iterator[tuple[int, Raw]]:
        entries = zip(*_unpack(self.data), strict=True)
        if self.live.bit_count() == self.slots:
            return entries
        return (entry for slot, entry in enumerate(entries) if self.live >> slot & 1)


@lru_cache(maxsize=16)
def _unpack(data: bytes) -> tuple[list[int], list[Raw]]:
    return _decode(zlib.decompress(data))


class PagedMap(Mapping[int, V]):
    """Holds `count` entries. Its owner charges each value as an object, and the map corrects that
    for those in pages."""

    __slots__ = (
        "_index", "_last_number", "_loose", "_numbers", "_packable", "_packing", "_pages",
        "_recent", "_stale", "_usage", "count",
    )  # fmt: skip

    def __init__(self, packing: Packing[V], usage: Usage) -> None:
        self.count = 0
        self._packing = packing
        self._usage = usage
        self._pages: list[Page] = []
        self._numbers: list[int] = []
        """Of each page. It also stands for the numbers up to the next, so merging is cheap."""
        self._last_number = 0
        self._index = SortedPairs("QI")
        """The id and page number of each entry in a page."""
        self._loose: dict[int, V] = {}
        """Values that had to stay objects. A placeholder in a page keeps their position."""
        self._stale: dict[int, None] = {}
        """The numbers of pages with loose values that could be packed now."""
        self._recent: OrderedDict[int, V] = OrderedDict()
        """The entries after the last page, of which `_packable` could be packed."""
        self._packable = 0

    # --- reading ---

    def __len__(self) -> int:
        return self.count

    def __contains__(self, key: object) -> bool:
        return key in self._recent or (type(key) is int and self._index.find(key) is not None)

    def __getitem__(self, key: int) -> V:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def get(self, key: int) -> V | None:  # type: ignore[override]
        value = self._recent.get(key) or self._loose.get(key)
        if value is not None or (number := self._index.find(key)) is None:
            return value
        keys, values = _unpack(self._pages[self._place(number)].data)
        return self._packing.decode(values[keys.index(key)])

    def __iter__(self) -> Iterator[int]:
        return chain((key for page in self._pages for key, _ in page.entries()), self._recent)

    def values(self) -> Iterator[V]:  # type: ignore[override]
        paged = (value for _, value in self._read(self._pages, self._loose))
        return chain(paged, self._recent.values())

    def capture(self) -> Iterator[tuple[int, V]]:
        """The present entries, to be read while the map changes."""
        if not self.count:
            return iter(())
        keys = list(_VIEWS.keys(self._recent))
        values = list(_VIEWS.values(self._recent))
        recent = zip(keys, values, strict=True)
        return chain(self._read(self._pages.copy(), self._loose.copy()), recent)

    def values_above(self, key: int, count: int) -> Iterator[V]:
        """Yield the values of the next `count` keys, in the order of the keys."""
        paged = (one for one, _ in self._index.starting_at(key + 1))
        recent = nsmallest(count, filter(key.__lt__, _VIEWS.keys(self._recent)))
        return map(self.__getitem__, islice(merge(paged, recent), count))

    def latest_first(self, skip: int) -> Iterator[V]:
        yield from islice(reversed(_VIEWS.values(self._recent)), skip, None)
        skip -= len(self._recent)
        for page in reversed(self._pages):
            count = page.live.bit_count()
            if skip < count:
                values = [value for _, value in self._read([page], self._loose)]
                yield from reversed(values[: count - skip])
            skip -= count

    def _read(self, pages: list[Page], loose: dict[int, V]) -> Iterator[tuple[int, V]]:
        decode = self._packing.decode
        for page in pages:
            for key, encoded in page.entries():
                yield key, loose.get(key) or decode(encoded)

    def _place(self, number: int) -> int:
        return bisect_right(self._numbers, number) - 1

    # --- changing ---

    def add(self, key: int, value: V) -> None:
        """Append an entry with a new key."""
        self._recent[key] = value
        self.count += 1
        if self._packing.saving(value):
            self._packable += 1
            if self._packable >= self._packing.page_entries:
                self._pack_recent()

    def extend(self, keys: Sequence[int], values: Sequence[V]) -> None:
        """As `add` for each entry, but a page at a time. All values must be packable, or none."""
        if values and not self._packing.saving(values[0]):
            self._recent.update(zip(keys, values, strict=True))
            self.count += len(keys)
            return
        length = self._packing.page_entries
        places: list[tuple[int, int]] = []
        start = 0
        while start < len(keys):
            stop = start + length
            may_be_page = not self._recent and stop <= len(keys)
            if may_be_page and self._add_page(keys[start:stop], values[start:stop]):
                places += zip(keys[start:stop], repeat(self._last_number))
                self.count += length
                start = stop
            else:
                self.add(keys[start], values[start])
                start += 1
        self._index.add_all(places)

    def _add_page(self, keys: Sequence[int], values: Sequence[V]) -> bool:
        """Append a page, without indexing or counting it. False if a value is not packable, or if
        the entries are too large for one page."""
        savings = list(map(self._packing.saving, values))
        if not all(savings):
            return False
        plain = _encode((keys, values))
        if len(plain) > PAGE_BYTES:
            return False
        self._last_number += 1
        self._append(Page.compress(plain, len(keys)), sum(savings))
        return True

    def __setitem__(self, key: int, value: V) -> None:
        """Replace a value that had to stay an object with one that `pack` can pack."""
        if key in self._recent:
            self._recent[key] = value
            self._packable += 1
        else:
            number = self._index.find(key)
            assert number is not None and key in self._loose, key
            self._loose[key] = value
            self._stale[number] = None

    def remove(self, key: int, value: V) -> None:
        """Remove an entry. The caller has read its `value`, which saves decoding it again."""
        self.count -= 1
        if self._recent.pop(key, None) is None:
            self._remove_paged(key, value)
        elif self._packable and self._packing.saving(value):
            self._packable -= 1
        if not self.count:  # an emptied dict keeps its table
            self._recent.clear()
            self._loose.clear()
            self._stale.clear()

    def _remove_paged(self, key: int, value: V) -> None:
        number = self._index.find(key)
        assert number is not None, key
        self._index.remove(key, number)
        saving = self._packing.saving(value) if self._loose.pop(key, None) is None else 0
        self._usage.add_packed(-ENTRY_BYTES, -saving)
        place = self._place(number)
        page = self._pages[place]
        live = page.live ^ (1 << _unpack(page.data)[0].index(key))
        page = self._pages[place] = Page(page.data, page.slots, page.size, live)
        if not live:
            del self._pages[place], self._numbers[place]
            self._usage.add_packed(-page.memory)
        elif place and 2 * live.bit_count() <= page.slots:  # the first tends to go soon anyway
            self._rewrite(place)

    def drain(self) -> Iterator[V]:
        """Remove and yield every value of a map that is no longer used."""
        while self._recent:
            yield self._recent.popitem()[1]
        while self._pages:
            page = self._pages.pop()
            self._usage.add_packed(-page.memory)
            for key, value in self._read([page], self._loose):
                if self._loose.pop(key, None) is None:
                    self._usage.add_packed(0, -self._packing.saving(value))
                yield value

    # --- packing ---

    def pack(self, replaced: int = 0) -> None:
        """Pack what can be packed, even into a short page. The work is in proportion to the number
        of values that were just `replaced`. If those are scattered, later calls finish it."""
        pages_max = 2 + 2 * replaced // self._packing.page_entries
        for _ in range(pages_max - self._pack_full_pages(pages_max)):
            if self._packable:
                self._pack_recent()
            elif not self._stale:
                return
            elif (place := self._place(self._stale.popitem()[0])) >= 0:
                self._rewrite(place)

    def _pack_full_pages(self, pages_max: int) -> int:
        """As `_pack_recent`, but faster, for as long as the first recent entries are all packable
        and fill a page. Return the number of new pages."""
        length = self._packing.page_entries
        places: list[tuple[int, int]] = []
        while self._packable >= length and len(places) < pages_max * length:
            keys = list(islice(self._recent, length))
            values = list(islice(self._recent.values(), length))
            if not self._add_page(keys, values):
                break
            for key in keys:
                del self._recent[key]
            self._packable -= length
            places += zip(keys, repeat(self._last_number))
        if places:
            self._index.add_all(places)
            if not self._recent:
                self._recent.clear()
        return len(places) // length

    def _pack_recent(self) -> None:
        """Move the first recent entries into a new page."""
        self._last_number += 1
        entries: dict[int, Raw] = {}
        size = saved = 0
        while self._packable and len(entries) < self._packing.page_entries and size < PAGE_BYTES:
            key, value = self._recent.popitem(last=False)
            if saving := self._packing.saving(value):
                entries[key] = encoded = Raw(_encode(value))
                size += len(encoded)
                saved += saving
                self._packable -= 1
            else:
                entries[key] = _PLACEHOLDER
                self._loose[key] = value
        self._index.add_all(zip(entries, repeat(self._last_number)))
        if not self._recent:
            self._recent.clear()
        self._append(Page.of(entries), saved)
        if self._fits_previous(len(self._pages) - 1):
            self._rewrite(len(self._pages) - 1)

    def _append(self, page: Page, saved: int) -> None:
        self._pages.append(page)
        self._numbers.append(self._last_number)
        self._usage.add_packed(page.memory, saved)

    def _fits_previous(self, place: int) -> bool:
        if not 0 < place < len(self._pages):
            return False
        entries_max = self._packing.page_entries
        return self._pages[place - 1].fill(entries_max) + self._pages[place].fill(entries_max) <= 1

    def _rewrite(self, place: int) -> None:
        """Drop a page's removed entries, pack its loose ones, and merge it with a neighbour."""
        start, stop = place, place + 1
        if self._fits_previous(place):
            start -= 1
        elif self._fits_previous(stop):
            stop += 1
        old = self._pages[start:stop]
        entries = dict(chain.from_iterable(page.entries() for page in old))
        saved = 0
        for key in filter(self._loose.__contains__, entries):
            if saving := self._packing.saving(self._loose[key]):
                entries[key] = Raw(_encode(self._loose.pop(key)))
                saved += saving
        if not self._loose:
            self._loose.clear()
        page = Page.of(entries)
        self._pages[start:stop] = [page]
        del self._numbers[start + 1 : stop]
        self._usage.add_packed(page.memory - sum(one.memory for one in old), saved)

    # --- checks ---

    def recount(self, usage: Usage) -> None:
        """Check the layout, and charge `usage` what the map should have charged its own."""
        saving, pages = self._packing.saving, self._pages
        places = [(key, place) for place, page in enumerate(pages) for key, _ in page.entries()]
        assert sorted(places) == [(key, self._place(number)) for key, number in self._index]
        assert self._loose.keys() <= dict(places).keys()
        assert self.count == len(places) + len(self._recent)
        assert self._packable == sum(saving(value) > 0 for value in self._recent.values())
        packed = (value for key, value in self._read(pages, self._loose) if key not in self._loose)
        usage.add_packed(sum(page.memory for page in pages), sum(map(saving, packed)))
