"""Calls that wait: a request that fails with WOULD_BLOCK is tried again once it can succeed.

Only a query waits in the cluster, as a long poll. Each attempt is an ordinary call, which is
applied once. So a wait holds nothing, and goes on at any leader. If an attempt succeeds after its
caller has left, the operation's declared `undo` follows.

Calls that wait for the same thing form a *line*. It has one poll, and only its first call tries.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Self

import msgspec

from ...protocols.common.long_polls import LINGER_MAX_US
from ...protocols.plugin import Failure, Query, Result
from ...protocols.traits import UNDO
from ...protocols.waiting import would_block
from ..errors import CLOSED, Busy, CoterieError, Indeterminate, Unavailable, unexpected
from .core import CALLS_MAX, Core
from .partitions.write_order import ends_with_caller
from .plugin import Call, ClientPlugin, Deadlines, Environment
from .policy import KEEPALIVE_S, LINGER_US, LONG_AGO, UNCOUNTED_BYTES_MAX

PLUGIN = "(waits)"

LOST_RACE_S = 0.02
"""The least time between two polls if another client was faster."""

LINGER_BYTES = 4
"""What `linger_us` can add to an encoded query."""


class WaitingCall(Call, eq=False, kw_only=True):
    """A request to the plugin `name`. With `waits`, it waits for `ready` until its `deadline`.

    `attempt` is the call in flight for it, and `blocked` is the last WOULD_BLOCK.
    """

    plugin: str = PLUGIN
    name: str
    ready: Query | None = None
    attempt: Call | None = None
    blocked: Failure | None = None
    line: _Line | None = None


class _Line(msgspec.Struct, eq=False):
    name: tuple[object, ...]
    calls: OrderedDict[WaitingCall, None]
    poll: Call | None = None
    polled_at: float = LONG_AGO


class Waits(ClientPlugin):
    plugin = PLUGIN

    def __init__(self, core: Core, clock: Callable[[], float], warn: Callable[[str], None]) -> None:
        self._core = core
        self._clock = clock
        self._warn = warn
        self._pending: dict[WaitingCall, None] = {}
        self._lines: dict[tuple[object, ...], _Line] = {}
        self._deadlines = Deadlines()
        """When each call times out, and when each poll is sent."""

    @classmethod
    def create(cls, port: Core, environment: Environment) -> Self:
        return cls(port, environment.clock, environment.warn)

    def submit(self, call: Call, now: float) -> None:
        assert isinstance(call, WaitingCall)
        if self._core.closing:
            raise CoterieError(CLOSED)
        if len(self._pending) >= CALLS_MAX:
            raise Busy(f"{CALLS_MAX} calls are waiting; wait for some to complete")
        self._pending[call] = None
        if call.deadline is not None:
            self._deadlines.set(call, call.deadline)
        self._try(call)

    def cancel(self, call: Call, now: float) -> None:
        assert isinstance(call, WaitingCall)
        if call.completed:
            self._undo(call, call.result)
            call.result = None
        elif call in self._pending:
            if call.attempt is not None:
                self._core.withdraw(call.attempt)
            self._finish(call, None)

    def _send(self, call: Call) -> None:
        try:
            self._core.submit(call, self._clock())
        except CoterieError as error:
            self._core.complete(call, error)

    def _finish(self, call: WaitingCall, result: object) -> None:
        self._pending.pop(call, None)
        self._core.complete(call, result)
        attempt = call.attempt
        line, call.line, call.attempt = call.line, None, None
        if attempt is not None and not attempt.completed and ends_with_caller(attempt):
            self._core.cancel(attempt, self._clock())
        if line is not None:
            del line.calls[call]
            self._advance(line)

    # Attempts

    def _try(self, call: WaitingCall) -> None:
        done = partial(self._on_attempt, call)
        call.attempt = Call(call.name, call.operation, key=call.key, waits=call.waits, done=done)
        call.attempt.idempotency_key = call.idempotency_key
        self._send(call.attempt)

    def _on_attempt(self, call: WaitingCall, attempt: Call) -> None:
        call.attempt = None
        if call.completed and isinstance(attempt.result, Indeterminate):
            self._check_undone(call, attempt.result)
        elif call.completed:
            self._undo(call, attempt.result)
        elif not (call.waits and would_block(attempt.result)):
            self._finish(call, attempt.result)
        elif self._core.closing:
            self._finish(call, CoterieError(CLOSED))
        else:
            call.blocked = attempt.result
            name = (type(call.operation), call.key, repr(call.ready))
            call.line = self._lines.setdefault(name, _Line(name, OrderedDict()))
            call.line.calls[call] = None
            self._advance(call.line, LOST_RACE_S)

    def _undo(self, call: WaitingCall, result: object) -> None:
        undo = UNDO.get(type(call.operation))
        if undo is None or call.idempotency_key or not _is_success(result):
            return
        try:
            reverse = Call(call.name, undo(call.operation, result), key=call.key, waits=True)
        except Exception as error:  # third-party code may raise anything
            self._check_undone(call, error)
        else:
            reverse.done = lambda sent: self._check_undone(call, sent.result)
            self._send(reverse)

    def _check_undone(self, call: WaitingCall, outcome: object) -> None:
        if not _is_success(outcome):
            kind = type(call.operation).__name__
            self._warn(f"{call.name}: a cancelled {kind} may stay applied: {unexpected(outcome)!r}")

    # Polls

    def _advance(self, line: _Line, pause_s: float = 0.0) -> None:
        """Keep a poll or an attempt under way for as long as the line has calls."""
        first = next(iter(line.calls), None)
        if first is None:
            del self._lines[line.name]
            if line.poll is not None:
                self._core.withdraw(line.poll)
                line.poll = None
        elif line.poll is None and first.attempt is None:
            assert first.ready is not None
            linger_us = LINGER_US if first.key is None else LINGER_MAX_US
            if len(msgspec.msgpack.encode(first.ready)) > UNCOUNTED_BYTES_MAX - LINGER_BYTES:
                linger_us = 0  # It would keep the node's memory, and its credit, from other calls.
            query = msgspec.structs.replace(first.ready, linger_us=linger_us)
            line.poll = Call(first.name, query, key=first.key, waits=True, linger_s=linger_us / 1e6)
            line.poll.done = partial(self._on_poll, line)
            line.polled_at = max(self._clock(), line.polled_at + pause_s)
            self._deadlines.set(line.poll, line.polled_at)

    def _on_poll(self, line: _Line, poll: Call) -> None:
        line.poll = None
        first = next(iter(line.calls))
        if would_block(poll.result):
            self._advance(line, KEEPALIVE_S)  # A leader with too many polls responds at once.
        elif _is_success(poll.result):
            self._try(first)
        else:
            self._finish(first, poll.result)

    # Timers

    def deadline(self) -> float | None:
        return self._deadlines.earliest_pending()

    def on_deadline(self, now: float) -> None:
        for _, call in self._deadlines.pop_due(now):
            if isinstance(call, WaitingCall):
                self._expire(call, now)
            else:
                call.deadline = None
                self._core.watch_leaders(now)
                self._send(call)

    def _expire(self, call: WaitingCall, now: float) -> None:
        timeout_s = self._core.timeout
        if call.attempt is None:
            self._finish(call, call.blocked)
        elif call.waits:  # The attempt may have taken something, so its result decides.
            call.waits = False
            self._deadlines.set(call, now + timeout_s)
        else:
            text = self._core.nodes.silence(timeout_s, now - timeout_s, "answer")
            unknown = Indeterminate(f"the request may have been applied: {text}")
            self._finish(call, Unavailable(text) if self._core.withdraw(call.attempt) else unknown)

    def close(self, now: float) -> None:
        """An attempt in flight still gets its result."""
        for call in list(self._pending):
            if call.attempt is None or self._core.withdraw(call.attempt):
                self._finish(call, CoterieError(CLOSED))


def _is_success(result: object) -> bool:
    return isinstance(result, Result) and type(result) is not Failure
