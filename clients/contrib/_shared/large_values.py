"""Stores values that exceed a cache's limit, for Django, Flask and Celery.

Such a value is split into *parts*, and its key holds a *head* that names them. Each write has its
own part names, and stores its head last. So a reader gets one write's whole value or a miss.

The nodes tell a write which head it replaced, and that writer deletes the old parts. A small value
therefore takes no further request. Parts are left behind by a writer that crashes, or if the nodes
cannot tell (see `Written.head`). They expire with their value, or a later large write sweeps them
up.

Heads and part names are stored, so their form must not change.
"""

from __future__ import annotations

import functools
import math
import re
import secrets
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

from ....bus.timers import monotonic
from ....protocols.mesi.messages import HEAD_MARK, Cas, Delete, Written
from ....protocols.mesi.validation import VALUE_BYTES_MAX
from ...cache.cache import Cache
from ...cache.heads import with_heads
from ...errors import (
    TRANSIENT_ERRORS,
    CoterieError,
    Indeterminate,
    PermissionDenied,
    TooLarge,
)
from ...runtime.sync_api import blocking
from .part_room import room_of

LARGE_BYTES_MAX = 64 << 20
"""Leaves room for the encoding of 32 MiB, such as base64."""

WRITE_MAX_S = 600
"""Older parts without a head are abandoned. It includes the difference between hosts' clocks."""

READS_MAX = 5
"""A reader gives up on a value that is replaced faster than it can read."""

NAMINGS_MAX = 1_000
"""Attempts to find names under which a value's parts fit their partitions."""

CHOICES = 16
"""Of so many names, the one that spreads the parts best is taken. Full nodes keep few of them in
one partition."""

_HEAD = re.compile(re.escape(HEAD_MARK) + rb"([0-9a-f-]{32}) ([0-9]{1,5})")
_PART = re.compile(r"chunk\.(?P<write>(?P<time>[0-9a-f]{9})-[0-9a-f]{22})\.\w+/(?P<key>.*)")

_room_of = blocking(room_of)


def is_part(name: str) -> bool:
    return _PART.match(name) is not None


def check_size(size: int, what: str = "value") -> None:
    if size > LARGE_BYTES_MAX:
        limit = f"{LARGE_BYTES_MAX >> 20} MiB"
        raise TooLarge(f"the {what} has {size} bytes, over {limit}; store it elsewhere")


class _Head(NamedTuple):
    key: str
    write: str
    parts: int


@dataclass
class _SweepTimer:
    due_at: float = -math.inf


@functools.lru_cache(256)
def _sweep_timer(client: int, cache: str) -> _SweepTimer:
    """One for each cache of a client: Django makes a backend for every thread."""
    return _SweepTimer()


@dataclass(slots=True)
class LargeValues:
    """Bytes of any size under keys. After an error, a caller repeats a whole method.

    - `remote`: the same cache as `cache`, but linearizable and without a near cache.
    - `name_of`: makes a valid name of any text, and keeps its start.
    - `preambles`: what may precede a head. Writes use the first.
    """

    cache: Cache
    remote: Cache
    name_of: Callable[[str], str]
    preambles: tuple[bytes, ...] = (b"",)
    part_bytes: int = VALUE_BYTES_MAX

    # Reads

    def join(self, key: str, stored: bytes | None) -> bytes | None:
        """Return the whole value, given what the key holds."""
        for _ in range(READS_MAX):
            if (head := self._parse(key, stored)) is None:
                return stored
            with suppress(KeyError):
                return b"".join([self.remote[name] for name in self._parts(head)])
            before, stored = stored, self.remote.get(self.name_of(key))
            if stored == before:  # A part was lost, and not replaced.
                break
        return None

    def has(self, key: str) -> bool:
        stored = self.cache.get(self.name_of(key))
        if self._parse(key, stored) is None:
            return stored is not None
        return not self.discard_if_broken(key)

    def _is_whole(self, head: _Head) -> bool:
        try:
            for name in self._parts(head):
                self.remote.ttl(name)  # does not fetch the part
        except KeyError:
            return False
        return True

    # Writes

    def store(
        self, write: Callable[..., Any], key: str, value: bytes, ttl: float | None, tag: bytes = b""
    ) -> bool:
        """Store with the cache's `set` or `replace`, or with `add` below. `tag` ends a head."""
        name = self.name_of(key)
        if len(value) <= self.part_bytes and self._parse(key, value) is None:
            result, found = with_heads(write, name, value, ttl=ttl)
            self._free(self._parse(key, found.get(name)))
            return result is not False
        self.sweep()
        old = self.remote.get(name)  # in case the nodes cannot tell
        # A write that its condition refuses must evict nothing either.
        if write == self.cache.replace and old is None:
            return False
        if write == self.add and not self.discard_if_broken(key):
            return False
        began_at = time.time()  # Unlike the monotonic clock, it counts a host's suspension.
        head = self._store_parts(key, value, ttl, tag)
        try:
            result, found = with_heads(write, name, self._text_of(head, tag), ttl=ttl)
        except CoterieError as error:
            if not isinstance(error, Indeterminate) or error._is_effect_lost:
                self._abandon(head)
            raise
        self._free(head if result is False else self._parse(key, found.get(name, old)))
        may_be_swept = time.time() - began_at > WRITE_MAX_S / 2
        if may_be_swept and self.discard_if_broken(key):
            raise Indeterminate("the write took so long that its parts are gone; write it again")
        return result is not False

    def add(self, name: str, stored: bytes, ttl: float | None) -> bool:
        """Like `Cache.add`, but a value that lacks a part is absent. The name must be the key."""
        added, found = with_heads(self.cache.add, name, stored, ttl=ttl)
        if added or self._head_found(name, found) is None or not self.discard_if_broken(name):
            return added
        return self.cache.add(name, stored, ttl=ttl)

    def set_many(self, small: Mapping[str, bytes], ttl: float | None) -> None:
        """Store values that need no parts."""
        named = {self.name_of(key): value for key, value in small.items()}
        self._free_found(small, with_heads(self.cache.set_many, named, ttl=ttl)[1])

    def touch(self, key: str, ttl: float | None) -> bool:
        touched, found = with_heads(self.cache.touch, self.name_of(key), ttl)
        if not touched or (head := self._head_found(key, found)) is None:
            return touched
        return all(self.remote.touch(name, ttl) for name in self._names(head)) or self.has(key)

    def delete(self, key: str, old: bytes | None = None) -> bool:
        """`old` is what the key held, in case the nodes cannot tell."""
        deleted, found = with_heads(self.cache.delete, name := self.name_of(key))
        self._free(self._parse(key, found.get(name, old)))
        return deleted

    def delete_soon(self, key: str, stored: bytes) -> None:
        """Delete a large value without waiting. `stored` is what the key holds."""
        if (head := self._parse(key, stored)) is not None:
            self._abandon(head, self.name_of(key))

    def delete_many(self, keys: list[str]) -> int:
        count, found = with_heads(self.cache.delete_many, list(map(self.name_of, keys)))
        self._free_found(keys, found)
        return count

    def discard_if_broken(self, key: str) -> bool:
        """Remove a value that lacks a part, if permitted. Return whether the key has no value."""
        try:
            stored, version, _ = self.remote.get_with_meta(name := self.name_of(key))
        except KeyError:
            return True
        if (head := self._parse(key, stored)) is None or self._is_whole(head):
            return False
        with suppress(PermissionDenied):
            # A deletion has no condition, and could remove a newer value.
            expire = Cas(self.cache.name, name, stored, version, ttl_us=1)
            if not self.cache._write(expire, Written).done:
                return name not in self.remote
            self._free(head)
        return True

    def _store_parts(self, key: str, value: bytes, ttl: float | None, tag: bytes) -> _Head:
        starts = range(0, len(value), self.part_bytes)
        room = _room_of(self.remote)
        too_large = TooLarge(
            f"{len(value)} bytes do not fit; raise the cache's max_bytes, or the nodes' memory"
        )
        heads = (_new_head(key, len(starts)) for _ in range(NAMINGS_MAX))
        head = next(heads)
        if room is not None:
            sizes = functools.partial(self._sizes, size=len(value), tag=tag)
            fitting = (one for one in heads if room.holds(sizes(one)))
            if not room.is_ample(sizes(head)) or not (found := list(islice(fitting, CHOICES))):
                raise too_large
            head = min(found, key=lambda one: room.most_in_one(sizes(one)))
        try:
            if self._hides_key(head):
                self.remote.set(_owner(head.write), self.name_of(key).encode(), ttl=ttl)
            # One at a time, so that each has a whole timeout, and other calls get their turns.
            for name, start in zip(self._parts(head), starts, strict=True):
                self.remote.set(name, value[start : start + self.part_bytes], ttl=ttl)
            if room is not None and not self._is_whole(head):  # Other writes have evicted a part.
                raise too_large
        except BaseException:
            self._abandon(head)
            raise
        return head

    def _sizes(self, head: _Head, size: int, tag: bytes) -> dict[str, int]:
        """The entries of a write."""
        name, parts = self.name_of(head.key), self._parts(head)
        sizes = dict.fromkeys(self._names(head), len(name.encode()))
        sizes |= {
            one: min(self.part_bytes, size - n * self.part_bytes) for n, one in enumerate(parts)
        }
        return sizes | {name: len(self._text_of(head, tag))}

    # Names

    def _text_of(self, head: _Head, tag: bytes) -> bytes:
        return self.preambles[0] + HEAD_MARK + f"{head.write} {head.parts}\n".encode() + tag

    def _parse(self, key: str, stored: bytes | None) -> _Head | None:
        if stored is not None:
            for preamble in self.preambles:
                if stored.startswith(preamble) and (match := _HEAD.match(stored, len(preamble))):
                    return _Head(key, match[1].decode(), int(match[2]))
        return None

    def _head_found(self, key: str, found: Mapping[str, bytes]) -> _Head | None:
        name = self.name_of(key)
        return self._parse(key, found[name] if name in found else self.remote.get(name))

    def _parts(self, head: _Head) -> list[str]:
        return [self.name_of(f"chunk.{head.write}.{n}/{head.key}") for n in range(head.parts)]

    def _hides_key(self, head: _Head) -> bool:
        """Whether the parts' names are hashed. An `_owner` record then leads to their head."""
        longest = f"chunk.{head.write}.{head.parts}/{head.key}"
        return self.name_of(longest) != longest

    def _names(self, head: _Head) -> list[str]:
        parts = self._parts(head)
        return [*parts, _owner(head.write)] if self._hides_key(head) else parts

    # Freeing parts

    def _free_found(self, keys: Iterable[str], found: Mapping[str, bytes]) -> None:
        for key in keys if found else ():
            self._free(self._parse(key, found.get(self.name_of(key))))

    def _free(self, head: _Head | None) -> None:
        if head is not None:
            with suppress(*TRANSIENT_ERRORS):  # The client keeps retrying a deletion.
                self.remote.delete_many(self._names(head))

    def _abandon(self, head: _Head, *others: str) -> None:
        """Free the parts without waiting, which in an outage would take a second timeout."""
        remote = self.remote
        for name in (*self._names(head), *others):
            remote._channel.submit_soon(remote._impl._write_call(Delete(remote.name, name)))

    def sweep(self) -> None:
        """Delete the abandoned parts of all keys, if this client has not done so lately."""
        timer = _sweep_timer(id(self.remote._channel), self.remote.name)
        if monotonic() < timer.due_at:
            return
        timer.due_at = monotonic() + WRITE_MAX_S
        began_by = time.time() - WRITE_MAX_S
        names: dict[str, list[str]] = {}
        keys: dict[str, str] = {}
        for name in self.remote.keys("chunk."):
            if (part := _PART.match(name)) and int(part["time"], 16) < began_by:
                names.setdefault(part["write"], []).append(name)
                keys[part["write"]] = self.name_of(part["key"] or name)
        owners = self.remote.get_many(map(_owner, names))
        keys |= {write: owners[_owner(write)].decode() for write in keys if _owner(write) in owners}
        stored = self.remote.get_many(keys.values())
        for write, key in keys.items():
            head = self._parse(key, stored.get(key))
            if head is None or head.write != write:
                self.remote.delete_many(names[write])


def _new_head(key: str, parts: int) -> _Head:
    return _Head(key, f"{int(time.time()):09x}-{secrets.token_hex(11)}", parts)


def _owner(write: str) -> str:
    return f"chunk.{write}.owner/"
