"""Numbers that only rise, written and read side by side: a read that goes back is seen at once.

Each key has one writer, which writes 1, 2, 3, …; a read must give at least what its writer had
confirmed before the read began, and never less than the same reader has read before.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import coterie
from coterie.clients.errors import Busy, Indeterminate, Unavailable

OUTAGES = (Unavailable, Indeterminate, Busy)


class Registers:
    """`caches` read all keys; each key is written through one of `writers`."""

    def __init__(self, caches: Sequence[Any], writers: Sequence[Any], keys: int = 6) -> None:
        self.keys = [f"k{number}" for number in range(keys)]
        self.written = dict.fromkeys(self.keys, 0)
        self.confirmed = dict.fromkeys(self.keys, 0)
        self.stale: list[str] = []
        self.reads = self.writes = self.outages = 0
        self._ended = threading.Event()
        self._errors: list[BaseException] = []
        for key in self.keys:
            writers[0].set(key, b"0")
        steps: list[Callable[[], None]] = [
            *(self._reading(cache, seed) for seed, cache in enumerate(caches)),
            *(self._writing(writers[i % len(writers)], key) for i, key in enumerate(self.keys)),
        ]
        self._threads = [threading.Thread(target=step, daemon=True) for step in steps]

    def __enter__(self) -> Registers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join(30)
            assert not thread.is_alive(), "somebody waits for ever"
        if self._errors:
            raise self._errors[0]
        assert not self.stale, self.stale[:5]

    def progress(self) -> Callable[[], bool]:
        """True once every key was written and many read since this was called."""
        confirmed, reads = dict(self.confirmed), self.reads

        def gone_on() -> bool:
            assert not self._errors, self._errors
            moved = all(self.confirmed[key] > confirmed[key] for key in self.keys)
            return moved and self.reads > reads + 100

        return gone_on

    def _guarded(self, work: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            try:
                while not self._ended.is_set():
                    work()
            except BaseException as error:
                self._errors.append(error)

        return run

    def _reading(self, cache: Any, seed: int) -> Callable[[], None]:
        seen = dict.fromkeys(self.keys, 0)
        source = random.Random(seed)

        def read() -> None:
            key = source.choice(self.keys)
            least = max(self.confirmed[key], seen[key])
            try:
                value = int(cache[key])
            except OUTAGES:
                self.outages += 1
                return
            self.reads += 1
            if value < least:
                self.stale.append(f"{cache} read {key} = {value} after {least} was written")
            seen[key] = max(seen[key], value)
            time.sleep(0)

        return self._guarded(read)

    def _writing(self, cache: Any, key: str) -> Callable[[], None]:
        def write() -> None:
            number = self.written[key] = self.written[key] + 1
            while not self._ended.is_set():
                try:
                    cache.set(key, b"%d" % number)
                except OUTAGES:
                    self.outages += 1
                    continue  # the same number: it may have been written
                self.confirmed[key] = number
                self.writes += 1
                return

        return self._guarded(write)


def registers(clients: list[coterie.Client], name: str) -> Registers:
    near = [client.cache(name, near=100) for client in clients[:2]]
    far = [client.cache(name) for client in clients[2:]]
    return Registers([*near, *far], [far[0], near[0], far[1]])
