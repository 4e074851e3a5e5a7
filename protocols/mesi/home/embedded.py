"""The default backend: values live in the replicated state machine."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from ...plugin import Failure, Request, Result
from ..messages import Name
from ..state.table import Row
from .backend import Backend, Callback, Fetch, Host, Write, client_command
from .expiry import Expiry

QUERIES_S = 0.01
"""After this much of a turn, the remaining queries wait for the next."""


class EmbeddedBackend(Backend):
    def __init__(self, home: Host) -> None:
        self._home = home
        self._port = home.port
        self._group = home.group
        self._machine = home.machine
        self._unproposed: dict[Request, list[Write]] = {}
        self._expiry = Expiry(home)

    def read(self, fetch: Fetch) -> None:
        row = self._machine.lookup(fetch.name)
        if row is None:
            self._home.fill(fetch)
            return
        ttl_us = -1
        if row.deadline_us:
            ttl_us = max(0, row.deadline_us - self._port.real_time_us(self._group))
        if ttl_us == 0:
            self._expiry.hold_fetch(fetch)
        else:
            self._machine.on_read(*fetch.name)
            self._home.fill(fetch, row.version, row.value, ttl_us)

    def query(self, queries: list[tuple[Request, int]], began_at: float) -> int:
        for index, (request, position) in enumerate(queries):
            if index and self._port.clock() > began_at + QUERIES_S:
                return index
            self._expiry.query(request, position)
        return len(queries)

    def peek(self, name: Name) -> Row | None:
        return self._machine.lookup(name)

    def write(self, write: Write) -> None:
        self._unproposed.setdefault(write.request, []).append(write)

    def propose_writes(self) -> None:
        unproposed, self._unproposed = self._unproposed, {}
        for request, writes in unproposed.items():
            command = client_command(writes, request, [write.operation for write in writes])
            token = Callback(self._home, partial(self._on_applied, writes), only_writes=True)
            self._port.propose(self._group, command, token)

    def _on_applied(self, writes: list[Write], results: Sequence[Result] | Failure) -> None:
        if isinstance(results, Failure):
            results = [results] * len(writes)
        else:
            self._home.committed(writes[0].began_at)
        self._home.written(writes, results)

    def deadline(self) -> float | None:
        return self._expiry.deadline()

    def on_deadline(self) -> None:
        self._expiry.on_deadline()

    def fail_reads(self, failure: Failure) -> None:
        self._expiry.fail_all(failure)
