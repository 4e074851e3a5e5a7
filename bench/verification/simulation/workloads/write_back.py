"""Write-back workload: a client counts up its own key in its near cache, and reads the others'."""

from __future__ import annotations

import random
from typing import Any

import msgspec

from .....clients.core.cache.near_writes import FlushRequest, WriteRequest, partition_key
from .....clients.core.cache.plugin import CacheClientPlugin, near_read, node_read
from .....clients.core.core import Call
from .....protocols.mesi.messages import Entry, Set, Written
from ...histories.history import Record
from ..checkers.cache import CacheChecker
from ..client import SimulatedClient

WRITE_PACE_S, READ_PACE_S = 0.05, 0.08


class WriteBackLoops:
    """A writing and a reading loop on one client. `CacheChecker.verify` checks their history."""

    def __init__(
        self,
        client: SimulatedClient,
        source: random.Random,
        caches: CacheClientPlugin,
        checker: CacheChecker,
        reached: set[str],
    ) -> None:
        self._client = client
        self._random = source
        self._caches = caches
        self._checker = checker
        self._cache = checker.mode.name
        self._reached = reached
        self._histories = checker.write_backs
        self._key = f"w{len(self._histories)}"
        self._histories[self._key] = []
        self._value = 0
        self._writing = False
        caches.open_lru(self._cache, source.choice((1, 10)))

    def start(self) -> None:
        self._client.running += 2
        self._write_step()
        self._read_step()

    def race(self, key: str) -> None:
        """Write now if `key` is this client's own."""
        if key == self._key and not self._writing:
            self._set()

    def _write_step(self) -> None:
        """The history check needs the writes of a key to follow one another."""
        if not self._writing:
            if self._client.finishing:
                self._client.ended()
                return
            if self._random.random() < 0.95:
                self._set()
            else:
                self._run("flush", self._key, FlushRequest(cache=self._cache))
        self._client.after(self._random.expovariate(1 / WRITE_PACE_S), self._write_step)

    def _set(self) -> None:
        self._value += 1
        name = (self._cache, self._key)
        write = Set(*name, b"%d" % self._value)
        call = WriteRequest(operation=write, name=name, key=partition_key(name), own=True)
        self._run("set", self._key, call)

    def _read_step(self) -> None:
        if self._client.finishing:
            self._client.ended()
            return
        key = self._random.choice(list(self._histories))
        name = (self._cache, key)
        build = self._random.choice((None, node_read, self._caches.home_read))
        self._run("get", key, build(*name, False) if build else near_read(name, False))

    def _record(self, action: str, key: str) -> Record:
        now = int(self._client.scheduler.now * 1e9)
        return Record(
            process=self._key, number=0, key=key, action=action, invoked=now,
            arguments={"value": self._value},
        )  # fmt: skip

    def _done(self, record: Record, result: int | None = None) -> Record:
        now = int(self._client.scheduler.now * 1e9)
        return msgspec.structs.replace(record, returned=now, outcome="done", result=result)

    def _run(self, action: str, key: str, call: Call) -> None:
        history = self._histories[key]
        index, record = len(history), self._record(action, key)
        history.append(record)

        def on_read(call: Any) -> None:
            entry = call.result
            if type(entry) is Entry:
                history[index] = self._done(record, int(entry.value) if entry.version else None)
                if not entry.version:
                    self._checker.note_miss(
                        self._client.name, (self._cache, key), record.invoked / 1e9
                    )
            self._client.after(self._random.expovariate(1 / READ_PACE_S), self._read_step)

        def on_written(call: Any) -> None:
            result, lost = call.result, self._caches.lost.pop(self._cache, None)
            self._writing = False
            if lost is not None:
                self._checker.note_dirty_lost(self._client.name, lost)
                self._reached.add("dirty_lost")
                history.append(self._done(self._record("lost", key)))
            if type(result) is Written:
                history[index] = self._done(record, result.version)
                if result.version:
                    self._checker.note_stored((self._cache, key))
                else:
                    self._reached.add("local_write")
            elif result is None and lost is None:
                history[index] = self._done(record)

        self._writing |= action != "get"
        call.future = on_read if action == "get" else on_written
        self._caches.submit(call, self._client.now())
