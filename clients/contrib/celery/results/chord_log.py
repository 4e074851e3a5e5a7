"""Records a chord's progress in a log of cache keys, at two writes per part.

A writer takes a slot from a counter, and then adds its record under that slot. A reader that needs
all records up to its own slot fills each empty slot with `VOID`; the slot's writer, if it is alive,
then takes a later one. Hence the writer of the last record sees all others, whoever died meanwhile.
Records may repeat, and readers drop the repeats.

Each start of a chord is a *run* with its own keys. The counter holds the run and the slot. It can
start below zero by the number of parts, so that a part with a negative slot needs to read nothing.

| Key | Value |
|---|---|
| `counter` | run * 2**32 + the last slot taken |
| a slot's number | A record, which may be a large value, or `VOID` |
| `header` | A `Header`. Run 0 gets one from a late start, or has only a group and digests |
| `size` | The number of parts, without added ones |
| `added.ID`, `added` | Marks an added part; counts such marks, possibly too few |
| `adder.ID` | Marks a task that may have added parts, in any run |
| `waste` | How many slots are known to hold `VOID` or a repeat |
| `renewed` | Expires when the other keys need a new TTL |
| `claim` | Identifies the process that is sending the body |
| `finished` | Exists once the body was sent or failed, if there was room. `size` is then gone |

After the end only `counter` and `finished` remain, and not for long, because nothing evicts them.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterable
from typing import NamedTuple

from ....cache.requests import Entry
from ..cluster import stored_name
from .store import Store

VOID = b""
SLOTS_PER_RUN = 2**32
CLAIM_POLL_S = 0.05
FINISHED_S = 60.0
"""For so long, a repeated part sees that its chord has finished, and leaves no keys behind. A later
one logs itself in run 0, which has no size and so cannot end."""


def _run_of(counter: int) -> int:
    return (counter + SLOTS_PER_RUN // 2) // SLOTS_PER_RUN


class Header(NamedTuple):
    first_slot: int = 1
    nested: bool = True
    """The saved group gives the shape of the body's argument."""
    has_digests: bool = True
    """Some parts may be counted only in migration/chord_digests.py."""


class Progress(NamedTuple):
    header: Header
    size: int | None
    added: int
    waste: int
    renewed: bool
    finished: bool

    def may_end_at(self, slot: int) -> bool:
        """Whether the log is long enough. An added part takes two slots."""
        used = slot - self.header.first_slot + 1
        return self.size is not None and used >= self.size + 2 * self.added + self.waste


class ChordLog:
    """One chord's keys. They last for at least `expires` after its latest part, or for ever."""

    def __init__(self, store: Store, key: str, expires: float | None) -> None:
        self.key = key
        self.run = 0
        """The run that the counter named when this object last used it."""
        self.ttl = expires and 2 * expires
        self._renewal_s = expires and expires / 2
        self._finished_s = min(self.ttl or FINISHED_S, FINISHED_S)
        self._store = store
        self._counter = f"counter/{key}"

    def start(self, header: Header) -> None:
        self.run = 1 + secrets.randbelow(2**30)
        self.set_header(header)
        self._store.set(self._key("renewed"), b"", self._renewal_s)
        counter = self.run * SLOTS_PER_RUN + header.first_slot - 1
        self._store.set(self._counter, b"%d" % counter, self.ttl)

    def set_header(self, header: Header) -> None:
        self._set("header", json.dumps(header))

    def last_slot(self) -> int:
        return self._slot_of(int(self._store.get(self._counter) or 0))

    def size(self) -> int | None:
        size = self._store.get(self._key("size"))
        return None if size is None else int(size)

    def raise_size(self, size: int) -> None:
        if int(self._store.get(key := self._key("size")) or -1) < size:
            self._store.update(key, lambda old: b"%d" % max(int(old or 0), size), self.ttl)

    def append(self, record: bytes) -> int:
        while True:
            slot = self._slot_of(self._store.incr(self._counter, 1, self.ttl))
            if self._store.add_large(self._key(slot), record, self.ttl):
                return slot

    def count_addition(self, task_id: str) -> None:
        if self._store.add(self._key(f"added.{task_id}"), b"", self.ttl):
            self._store.incr_at_most_once(self._key("added"), self.ttl)

    def has_addition(self, task_id: str) -> bool:
        return self._store.get(self._key(f"added.{task_id}")) is not None

    def mark_adder(self, task_id: str) -> None:
        self._store.set(self._adder_key(task_id), b"", self.ttl)

    def is_adder(self, task_id: str) -> bool:
        return self._store.get(self._adder_key(task_id)) is not None

    def _adder_key(self, task_id: str) -> str:
        return f"adder.{task_id}/{self.key}"

    def set_waste(self, slots: int) -> None:
        self._set("waste", slots)

    def progress(self) -> Progress:
        header, size, added, waste, renewed, finished = self._store.get_many(
            map(self._key, Progress._fields)
        )
        return Progress(
            header=Header(*json.loads(header or b"[]")),
            size=None if size is None else int(size),
            added=int(added or 0),
            waste=int(waste or 0),
            renewed=renewed is not None,
            finished=finished is not None,
        )

    def read(self, slots: range) -> list[bytes]:
        """Return the final content of slots that have been taken."""
        keys = [self._key(slot) for slot in slots]
        return [
            self._close(key) if record is None else record
            for key, record in zip(keys, self._store.get_many_large(keys), strict=True)
        ]

    def renew(self, slots: range) -> bool:
        """Extend the keys' lives, unless another process does. Return whether this one did."""
        if not self._renewal_s or not self._store.add(self._key("renewed"), b"", self._renewal_s):
            return False
        self._store.touch(self._counter, self.ttl)
        for name in ("header", "size", "added", "waste", *slots):
            self._store.touch_large(self._key(name), self.ttl)
        return True

    def claim(self, seconds: float) -> bool:
        """Wait for the right to send the body. Return False if another process sent it."""
        key, token = self._key("claim"), secrets.token_bytes(16)
        while True:
            self._store.add(key, token, seconds)
            holder = self._store.get(key)
            finished, size = self._store.get_many(map(self._key, ("finished", "size")))
            if finished is not None or size is None:
                return False
            if holder == token:
                return True
            time.sleep(CLAIM_POLL_S)

    def finish(self, slots: range, added: Iterable[str], adders: Iterable[str]) -> None:
        """It succeeds on a full cache too, because a repeat would send the body again."""
        self._store.set_if_it_fits(self._key("finished"), b"", self._finished_s)
        marks = (f"added.{task_id}" for task_id in added)
        self.delete("header", "size", "added", "waste", "renewed", *marks, *slots)
        self._store.delete_many(map(self._adder_key, adders))

    def is_latest_run(self) -> bool:
        """Whether the chord has not been started again."""
        return self._counter_of_this_run() is not None

    def expire_counter(self) -> None:
        while (counter := self._counter_of_this_run()) is not None:
            if self._store.expire_if_unchanged(self._counter, counter, self._finished_s):
                return

    def _counter_of_this_run(self) -> Entry | None:
        counter = self._store.entry(self._counter)
        return counter if counter and _run_of(int(counter.value)) == self.run else None

    def delete(self, *names: str | int) -> None:
        self._store.delete_many_large(map(self._key, names))

    def _close(self, key: str) -> bytes:
        if self._store.add(key, VOID, self.ttl):
            return VOID
        return self._store.get_large(key) or VOID

    def _slot_of(self, counter: int) -> int:
        self.run = _run_of(counter)
        return counter - self.run * SLOTS_PER_RUN

    def _set(self, name: str, value: str | int) -> None:
        self._store.set(self._key(name), str(value).encode(), self.ttl)

    def _key(self, name: str | int) -> str:
        return stored_name(f"{self.run:x}.{name}/{self.key}")
