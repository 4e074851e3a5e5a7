"""Counters of third-party plugins: exactly-once writes and linearizable reads, in every group."""

from __future__ import annotations

from typing import Any

from .....clients import plugin_calls
from .....clients.core.core import Call
from .....clients.core.plugin import ClientPlugin
from .....clients.errors import CoterieError, is_definite, unexpected
from .....clients.runtime.keyed import keyed
from .....protocols.errors import definite
from .....protocols.placement.ring import partition_of
from .....protocols.plugin import Failure, GroupId, Query, Result
from ..counter import Add, AddHere, Get, GetHere, ValueHere
from ..violation import Violation
from .process import Process

NOT_AFTER_US = (300_000, 2_000_000, 60_000_000)
"""Request lifetimes: how long a request may be applied and is deduplicated."""

OWN_AMOUNT = 2


def start(process: Process) -> None:
    reads = process.random.choice((0.2, 0.5, 0.8))
    for _ in range(process.random.choice((0, 1, 1, 2))):
        process.repeat(lambda: _count(process, None, reads), cancels=0.02)
    if process.checkers.partitions and process.chance(0.67):
        if not process.scenario.options.strict:
            process.core.not_after_us = process.random.choice(NOT_AFTER_US)
            if process.core.not_after_us < max(NOT_AFTER_US):
                process.checkers.with_short_requests.add(process.core.client)
        process.core.add_plugin(plugin := TallyClientPlugin(process), process.host.now())
        process.repeat(plugin.step, cancels=0.02)


async def _count(process: Process, key: str | None, reads: float) -> None:
    """Read or raise the counter of the key's partition, or without a key that of group 0."""
    counters = process.checkers.partitions
    checker = counters[partition_of(key, len(counters))] if key else process.checkers.counter
    messages: Any = ("tally", GetHere, AddHere) if key else ("counter", Get, Add)
    plugin, get, add = messages
    floor, amount = checker.high, process.random.randint(1, 3)
    if process.chance(reads):
        checker.read(process.name, (await process.client.call(plugin, get(), key=key)).total, floor)
        return
    checker.indeterminate += amount  # for good, if this task is cancelled or its process crashes
    if process.chance(0.2):
        total = await _repeat_with_key(process, plugin, add(amount), key)
        checker.indeterminate -= amount
        checker.added(process.name, amount, total, floor)
        return
    try:
        value = await process.client.call(plugin, add(amount), key=key)
    except CoterieError as error:
        checker.indeterminate -= amount if is_definite(error) else 0
        raise
    checker.indeterminate -= amount
    checker.added(process.name, amount, value.total, floor)


async def _repeat_with_key(process: Process, plugin: str, add: Any, key: str | None) -> int:
    """Run one request twice, as two HTTP gateways would. The runs may overlap."""
    digest = process.random.randbytes(16)

    def run() -> Any:
        return plugin_calls.call(keyed(process.host.driver, digest), plugin, add, key)

    first = await process.attempt(run(), cancels=0.5)
    await process.rest()
    again = await run()
    if first not in (None, again):
        raise Violation(f"{process.name} gets {first}, and with the same key {again}")
    return int(again.total)


class TallyClientPlugin(ClientPlugin):
    """Its keepalives read the partitions' counters. It must never see a term decrease."""

    plugin = "tally"

    def __init__(self, process: Process) -> None:
        self._process = process
        self._counters = process.checkers.partitions
        self._wanted: list[GroupId] = []
        self._terms: dict[GroupId, int] = {}
        self._floors: dict[tuple[GroupId, float], int] = {}

    async def step(self) -> None:
        """Use a counter. Sometimes change which partitions get keepalives."""
        process = self._process
        if process.chance(0.2):
            self._wanted = [group for group in self._counters if process.chance(0.5)]
            for group in self._wanted:
                process.core.keepalive_soon(group)
        # A strict run has the default timeout: a shorter one could end within a routine pause.
        if process.chance(0.2) and not process.scenario.options.strict:
            self._add(process.host.now() + 2 * process.random.random())
        await _count(process, f"key {process.random.randrange(100)}", 0.4)

    def groups(self) -> list[GroupId]:
        return [] if self._process.finishing else self._wanted

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        if group not in self.groups():
            return None
        self._floors[group, now] = self._counters[group].high
        return GetHere()

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        name = self._process.name
        if type(result) is ValueHere:
            self._counters[group].read(name, result.total, self._floors[group, sent_at])
        elif not isinstance(result, Failure) or not definite(result.code):
            raise Violation(f"{name} was answered {result}")

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        if term < self._terms.get(group, 0):
            raise Violation(f"{self._process.name}: group {group} went back to term {term}")
        self._terms[group] = term

    def close(self, now: float) -> None:
        self._add(None)

    def _add(self, deadline: float | None) -> None:
        """Submit an increment of the plugin's own, which waits through outages."""
        process, group = self._process, self._process.random.choice(list(self._counters))
        checker = self._counters[group]
        floor = checker.high

        def done(call: Call) -> None:
            if type(call.result) is ValueHere:
                checker.added(process.name, OWN_AMOUNT, call.result.total, floor)
            if type(call.result) is ValueHere or is_definite(unexpected(call.result)):
                checker.indeterminate -= OWN_AMOUNT

        checker.indeterminate += OWN_AMOUNT
        call = Call("tally", AddHere(OWN_AMOUNT), None, True, deadline, group=group, done=done)
        process.core.submit(call, process.host.now())
