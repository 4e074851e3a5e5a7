"""A cache of Python objects under any text, for the Django and Flask backends.

It is the only module that unpickles, as those frameworks' own backends do. A stored value is a
pickle. If a key is too long for its name to show it, the key follows the pickle, where
`pickle.loads` ignores it. Under any other key, a 64-bit integer is decimal text instead, which
nodes can increment. `large_values.py` splits a long pickle.
"""

from __future__ import annotations

import logging
import pickle
import random
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import filterfalse, islice
from typing import Any

from ....protocols.checking import NAME_BYTES_MAX
from ....protocols.mesi.messages import HEAD_MARK
from ...cache.cache import ABSENT, KEYS_AT_ONCE
from ...cache.default_size import Size
from ...cache.requests import AT_ONCE, BYTES_AT_ONCE, TTL_MAX_S
from ...core.policy import RetryPolicy
from ...errors import CoterieError, Full, Indeterminate, TooLarge
from ...progress import Progress
from .connection import open_cache
from .large_values import LargeValues, check_size, is_part
from .names import key_start, name_prefix, valid_name
from .patterns import Pattern

REPEATS = 3
"""Failovers that one volatile write may meet."""

CONFLICT = RetryPolicy(0.002, max_s=0.1, jitter_from_s=0.0)
"""The pause of an `incr` that another write has overtaken."""

_KEY_LENGTH = struct.Struct(">Ix")
"""Ends a value that includes its key. Neither a pickle nor a number ends with a zero byte."""

DEFAULT_NEAR = {"near": 1_000, "near_bytes": 32 << 20}

_NAME_SUFFIXES = {None: "-default", True: "-durable", False: ""}
"""By the option `durable`. The cluster keeps the settings that a name was first used with."""

_PREAMBLES = {
    "flask": pickle.dumps(None, 2),
    "django": b"this cached value is over 1 MiB; upgrade coterie, or delete the key",
}
"""What starts the stored head of a large value."""
_HEAD_STARTS = tuple(preamble + HEAD_MARK for preamble in _PREAMBLES.values())


def clamp_ttl(seconds: float | None) -> float | None:
    """Return a TTL that `ObjectCache` accepts: None for no expiry, 0 for already expired."""
    return None if seconds is None else max(0.0, min(float(seconds), TTL_MAX_S))


def _is_int64(value: object) -> bool:
    return type(value) is int and -(2**63) <= value < 2**63


def _encode(key: str, name: str, value: Any) -> bytes:
    tag = _key_tag(key, name)
    if _is_int64(value) and not tag:
        return b"%d" % value
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL) + tag


def _key_tag(key: str, name: str) -> bytes:
    if name == key or key_start(name) == key:
        return b""
    encoded = key.encode(errors="surrogatepass")
    return encoded + _KEY_LENGTH.pack(len(encoded))


def _shortened(name: str) -> str:
    """A part's name includes that of its value, and so can be too long."""
    return name if len(name) <= NAME_BYTES_MAX else valid_name(name)


def _decode(data: bytes) -> Any:
    return pickle.loads(data) if data[:1] == pickle.PROTO else int(data)  # noqa: S301


def _key_in(data: bytes) -> str | None:
    if not data.endswith(b"\0"):
        return None
    end = len(data) - _KEY_LENGTH.size
    (length,) = _KEY_LENGTH.unpack_from(data, end)
    return data[end - length : end].decode(errors="surrogatepass")


def _batches(names: Iterable[str], size: Callable[[str], int] = len) -> Iterator[list[str]]:
    """Split names as the client would. In an outage it would wait for each batch in turn."""
    batch: list[str] = []
    total = 0
    for name in names:
        batch.append(name)
        total += size(name)
        if len(batch) == KEYS_AT_ONCE or total >= BYTES_AT_ONCE:
            yield batch
            batch = []
            total = 0
    if batch:
        yield batch


class ObjectCache:
    """By default durable and evicting, with a near cache. Cheap to create."""

    def __init__(
        self,
        framework: str,
        location: str | Iterable[str],
        options: Mapping[str, Any],
        own_options: tuple[str, ...] = (),
    ) -> None:
        durable = options.get("durable")
        if durable is not None and type(durable) is not bool:
            raise ValueError(f"DURABLE={durable!r} must be True or False")
        max_bytes: Any = options.get("max_bytes")
        if durable is None and max_bytes is None:
            max_bytes = Size.FOLLOWS_MEMORY
        has_default_name = durable is None and "name" not in options
        near = {} if "near" in options else DEFAULT_NEAR
        name = framework + _NAME_SUFFIXES[durable]
        options = {"name": name, **near, **options, "max_bytes": max_bytes}
        self.connection, self._cache, breaker = open_cache(location, options, own_options)
        self.name, self._call = self._cache.name, breaker.call
        self.lock_scope = self.name.removesuffix(_NAME_SUFFIXES[None] if has_default_name else "")
        """Starts the names of locks. A site that changes to or from volatile keeps its locks."""
        self._no_room = (TooLarge,) if durable else (TooLarge, Full)
        self.log = logging.getLogger(f"coterie.{framework}")
        remote = self.connection.client.cache(self.name, durable=durable, max_bytes=max_bytes)
        preambles = (_PREAMBLES[framework], *_PREAMBLES.values())
        self._large = LargeValues(self._cache, remote, _shortened, preambles)

    def get(self, key: str, default: Any = None) -> Any:
        data = self._call(self._cache.get, name := valid_name(key))
        if data is not None and data.startswith(_HEAD_STARTS):
            data = self._join(name, data)
        return default if data is None else _decode(data)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        names = {valid_name(key): key for key in keys}
        values = {}
        found = self._call(self._cache.get_many, list(names)) if names else {}
        for name, stored in found.items():
            data = self._join(name, stored) if stored.startswith(_HEAD_STARTS) else stored
            if data is not None:
                values[names[name]] = _decode(data)
        return values

    def _join(self, name: str, head: bytes) -> bytes | None:
        if (data := self._call(self._large.join, name, head)) is None:
            self._write(self._large.discard_if_broken, name)
        return data

    def has(self, key: str) -> bool:
        return bool(self._write(self._large.has, valid_name(key)))

    def ttl(self, key: str) -> float | None:
        """Raises KeyError if the key is absent."""
        return self._call(self._cache.ttl, valid_name(key))

    def set(self, key: str, value: Any, ttl: float | None) -> bool:
        """Return False if there was no room. The old value is gone then too."""
        if ttl != 0 and self._store(self._cache.set, key, value, ttl) is not None:
            return True
        self.delete(key)
        return ttl == 0

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        if ttl == 0:
            return not self.has(key)
        return bool(self._store(self._large.add, key, value, ttl))

    def replace(self, key: str, value: Any, ttl: float | None) -> bool:
        if ttl == 0:
            return self.delete(key)
        if (stored := self._store(self._cache.replace, key, value, ttl)) is None:
            self.delete(key)
        return bool(stored)

    def _store(self, write: Any, key: str, value: Any, ttl: float | None) -> Any:
        try:
            return self._store_or_raise(write, key, value, ttl)
        except self._no_room as error:
            # Without the key, which may be a session id.
            self.log.warning("A value was not stored in cache %r: %s", self.name, error)
            return None

    def _store_or_raise(self, write: Any, key: str, value: Any, ttl: float | None) -> Any:
        name = valid_name(key)
        check_size(len(data := _encode(key, name, value)))
        return self._write(self._large.store, write, name, data, ttl, _key_tag(key, name))

    def _write(self, write: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Repeat a volatile write after a failover, which has lost whatever it did."""
        for _ in range(REPEATS):
            try:
                return self._call(write, *args, **kwargs)
            except Indeterminate as error:
                if not error._is_effect_lost:
                    raise
        return self._call(write, *args, **kwargs)

    def set_many(self, values: Mapping[str, Any], ttl: float | None) -> list[str]:
        """Return the keys for which there was no room."""
        if ttl == 0:
            self.delete_many(values)
            return []
        names = {valid_name(key): key for key in values}
        encoded = {name: _encode(key, name, values[key]) for name, key in names.items()}
        small = {
            name: data for name, data in encoded.items() if len(data) <= self._large.part_bytes
        }
        refused: set[str] = set()
        with Progress("keys") as done:
            for batch in _batches(small, lambda name: len(small[name])):
                failed = self._set_batch({name: small[name] for name in batch}, ttl)
                done.count += len(batch) - len(failed)
                if failed:  # As in `set`, their old values must go.
                    self._call(self._large.delete_many, failed)
                    done.count += len(failed)
                    refused.update(failed)
            for name, key in names.items():
                if name not in small:
                    if not self.set(key, values[key], ttl):
                        refused.add(name)
                    done.count += 1
        return [key for name, key in names.items() if name in refused]

    def _set_batch(self, batch: dict[str, bytes], ttl: float | None) -> list[str]:
        """Return the names for which there was no room. The client has tried each of them."""
        try:
            self._call(self._large.set_many, batch, ttl)
        except self._no_room as error:
            self.log.warning("Values were not stored in cache %r: %s", self.name, error)
            return list(error._failed_keys or batch)
        return []

    def touch(self, key: str, ttl: float | None) -> bool:
        """Return False if the key is absent or, as Redis does, if it had no expiry to remove."""
        if ttl == 0:
            return self.delete(key)
        with suppress(KeyError):
            if ttl is None and self.ttl(key) is None:
                return False
        return bool(self._write(self._large.touch, valid_name(key), ttl))

    def incr(self, key: str, delta: Any, *, create: bool) -> Any:
        """Add to a number atomically. An absent key raises KeyError, unless `create` is set.

        What the nodes cannot increment is read, and written again if it has not changed.
        """
        name = valid_name(key)
        if _is_int64(delta) and not _key_tag(key, name):
            try:
                return self._write(self._cache.incr, name, delta, create=create)
            except CoterieError as error:
                if type(error) is not CoterieError:  # the base class: not a 64-bit integer
                    raise
        conflicts = 0
        while True:
            data, version = self._read_latest(name)
            if data is None and not create:
                raise KeyError(key)
            total = (0 if data is None else _decode(data)) + delta
            if self._store_or_raise(partial(self._cas, version), key, total, None):
                return total
            time.sleep(CONFLICT.delay(random.SystemRandom(), conflicts))
            conflicts += 1

    def _read_latest(self, name: str) -> tuple[bytes | None, int]:
        """Return a value and its version, past the near cache."""
        try:
            data, version, _ = self._call(self._large.remote.get_with_meta, name)
        except KeyError:
            return None, 0
        return self._join(name, data) if data.startswith(_HEAD_STARTS) else data, version

    def _cas(self, version: int, name: str, data: bytes, ttl: float | None) -> bool:
        return self._cache.cas(name, data, version, ttl) is not None

    def rename(self, key: str, new_key: str) -> None:
        """Move a value and its TTL, not atomically. Raises KeyError if the key is absent."""
        if (value := self.get(key, ABSENT)) is ABSENT:
            raise KeyError(key)
        self.set(new_key, value, self.ttl(key))
        if new_key != key:
            with Progress("keys", count=1):
                self.delete(key)

    def delete(self, key: str) -> bool:
        return self._call(self._large.delete, valid_name(key))

    def delete_many(self, keys: Iterable[str]) -> int:
        return self._delete_all(_batches(map(valid_name, keys)))

    def _delete_all(self, batches: Iterable[list[str]]) -> int:
        with Progress("keys") as done:
            for names in batches:
                done.count += self._call(self._large.delete_many, names)
        return done.count

    def clear(self) -> None:
        self._call(self._cache.clear)

    def keys(self, pattern: str) -> Iterator[str]:
        for page in self._matches(Pattern(pattern)):
            yield from (key for key in page.values() if key is not None)

    def delete_matching(self, pattern: str) -> int:
        return self._delete_all(map(list, self._matches(Pattern(pattern))))

    def _matches(self, pattern: Pattern) -> Iterator[dict[str, str | None]]:
        """Yield pages of the matching keys by name.

        A key is None if only its start is known, as for an integer that 0.9 stored.
        """
        names = self._cache.keys(name_prefix(pattern.prefix))
        while page := self._call(list, islice(names, AT_ONCE)):
            found: dict[str, str | None] = {}
            for name in filterfalse(is_part, page):
                start = key_start(name)
                key = start if valid_name(start) == name else self._long_key(name)
                if key is not None and pattern.matches(key):
                    found[name] = key
                elif key is None and pattern.open_ended and pattern.matches(start):
                    found[name] = None
            yield found

    def _long_key(self, name: str) -> str | None:
        return _key_in(self._call(self._cache.get, name, b""))
