"""Write-back workload: a client counts up its own key in its near cache, and reads the others'."""

from __future__ import annotations

import random
from typing import Any

import msgspec

from .....clients.core.cache import CacheClientPlugin, near_read, node_read
from .....clients.core.core import Call
from .....clients.core.near_writes import FlushRequest, WriteRequest, partition_key
from .....protocols.mesi.messages import Entry, Set, Written
from ...histories.history import Record
from ..checkers.cache import CacheChecker
from ..client import SimulatedClient


class WriteBackLoop:
    """One more loop of a client's cache workload. `CacheChecker.verify` checks its history."""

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
        self._cache = checker.mode.name
        self._reached = reached
        self._histories = checker.write_backs
        self._key = f"w{len(self._histories)}"
        self._histories[self._key] = []
        self._value = 0
        self._pace_s = source.choice((0.005, 0.03))
        caches.open_lru(self._cache, source.choice((1, 10)))
        client.running += 1

    def step(self) -> None:
        draw, name = self._random.random(), (self._cache, self._key)
        if self._client.finishing:
            self._client.ended()
        elif draw < 0.75:
            self._value += 1
            write = Set(*name, b"%d" % self._value)
            call = WriteRequest(operation=write, name=name, key=partition_key(name), own=True)
            self._run("set", self._key, call)
        elif draw < 0.78:
            self._run("flush", self._key, FlushRequest(cache=self._cache))
        else:
            key = self._random.choice(list(self._histories))
            build = self._random.choice((None, node_read, self._caches.home_read))
            name = (self._cache, key)
            read = build(*name, False) if build else near_read(name, False)
            self._run("get", key, read)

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

        def ended(call: Any) -> None:
            result, lost = call.result, self._caches.lost.pop(self._cache, None)
            if lost is not None:
                self._reached.add("dirty_lost")
                self._histories[self._key].append(self._done(self._record("lost", self._key)))
            if type(result) is Entry:
                history[index] = self._done(record, int(result.value) if result.version else None)
            elif type(result) is Written:
                history[index] = self._done(record, result.version)
                if not result.version:
                    self._reached.add("local_write")
            elif result is None and lost is None:
                history[index] = self._done(record)
            self._client.after(self._random.expovariate(1 / self._pace_s), self.step)

        call.future = ended
        self._caches.submit(call, self._client.now())
