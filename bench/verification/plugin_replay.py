"""Replays a simulation's logs on replicas that differ in one way each, to name a plugin's bug.

One replica only applies the log. A second also serves queries, a third is restored from a snapshot
before each entry, and a fourth runs in a process with another hash seed.
"""

from __future__ import annotations

import contextlib
import os
import pkgutil
import subprocess
import sys
import warnings
import zlib
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from itertools import cycle, islice
from typing import Any

import msgspec

from ...nodes.engine.assembly import replicas_of
from ...protocols.plugin import Cancel, Command, Failure, GroupId, Operation, Plugin, Query
from ...protocols.plugin_hosting.faults import PluginError, failure, origin
from ...protocols.plugin_hosting.replica_plugins import plugins_of
from ...protocols.plugin_hosting.round_trip import RoundTrip, encode
from ...protocols.records import COMMANDS, CONFIGURATION, Configuration, Entry
from ...protocols.registry import builtin
from ...protocols.replica.replica import Replica
from ...protocols.replica.restoring import restore
from ...protocols.traits import READY, UNDO
from ...protocols.versions import unsupported
from ...protocols.waiting import would_block
from .simulation.counter import Counter, Tally, Visitor
from .simulation.violation import Violation

Logs = dict[GroupId, list[Entry]]

QUERIES_PER_ENTRY = 3


def instantiate(make: Callable[[], Plugin]) -> Plugin:
    """A new plugin whose name is not that of the simulator's own counters."""
    plugin = make()
    if plugin.name in (Counter.name, Tally.name, Visitor.name):
        plugin.name += "_"
    return plugin


@contextlib.contextmanager
def _naming(plugin: Plugin, where: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise Violation(failure(plugin.name, where, error).text + origin(error)) from error


def ready_of(plugin: Plugin, request: Any) -> Any:
    """The query on which a request waits."""
    with _naming(plugin, f"ready of {request!r:.300}"):
        query = READY[type(request)](request) if type(request) in READY else request
        return msgspec.structs.replace(
            RoundTrip(plugin.name, plugin.messages).copy(query, Query), linger_us=0
        )


class Replay:
    def __init__(self, make: Callable[[], Plugin], logs: Logs, external: bool) -> None:
        plugin = self._plugin = instantiate(make)
        self._make, self._name, self._logs, self._external = make, plugin.name, logs, external
        self._replicas = replicas_of([*builtin(external=external), Counter(), Tally(), plugin])
        self._messages = RoundTrip(plugin.name, plugin.messages)
        self._where = "the start"

    def check(self, queries: Sequence[Query]) -> None:
        """Raises `Violation`."""
        try:
            expected = self.checksums()
            self._compare(expected, self.checksums(), "a clock, randomness or a global variable")
            self._compare(expected, self._in_other_process(), "a set's order, hash() or a clock")
            self._check_snapshots_and_queries(cycle(queries))
        except Violation:
            raise
        except Exception as error:
            text = failure(self._name, self._where, error).text + origin(error)
            raise Violation(str(error) if isinstance(error, PluginError) else text) from error

    def _steps(self) -> Iterator[tuple[Replica, Entry, bytes]]:
        """Yield each entry that may concern the plugin, to be applied, and its configuration."""
        for group, log in self._logs.items():
            replica, configuration = self._replicas.make(group), b""
            for entry in log:
                what = ""
                if entry.kind == COMMANDS and self._machine(replica) is not None:
                    what = repr([operation for _, operation in self._operations(replica, entry)])
                elif entry.kind == CONFIGURATION and self._machine(replica) is not None:
                    versions = msgspec.msgpack.decode(entry.payload, type=Configuration).plugins
                    old = dict(replica.versions).get(self._name, 0)
                    new = dict(versions).get(self._name, 0)
                    what = f"convert from version {old} to {new}" if 0 < old < new else ""
                if what:
                    self._where = f"entry {entry.index} of group {group}, {what:.300}"
                    yield replica, entry, configuration
                else:
                    replica.apply(entry)
                configuration = entry.payload if entry.kind == CONFIGURATION else configuration

    def _machine(self, replica: Replica) -> Any:
        if faults := plugins_of(replica).faults():
            raise faults[0]
        return plugins_of(replica).machine(self._name)

    def _operations(self, replica: Replica, entry: Entry) -> Iterator[tuple[Command, Any]]:
        for command in replica.decode(entry) if entry.kind == COMMANDS else ():
            for one in command.operations:
                is_ours = command.plugin == self._name and type(one) is not Cancel
                yield command, self._messages.decode(one) if is_ours else one

    def _state(self, replica: Replica) -> bytes:
        return b"".join(self._machine(replica).snapshot())

    def _apply(self, replica: Replica, entry: Entry) -> bytes:
        """Return all that the entry's outcome shows."""
        outcome = replica.apply(entry), replica.take_notifications()
        return encode((outcome, self._state(replica), self._machine(replica).size()))

    def checksums(self) -> list[tuple[str, int]]:
        return [
            (self._where, zlib.crc32(self._apply(replica, entry)))
            for replica, entry, _ in self._steps()
        ]

    def _compare(self, ours: list[tuple[str, int]], theirs: list[Any], cause: str) -> None:
        for (self._where, expected), (_, found) in zip(ours, theirs, strict=False):
            self._require(found == expected, f"replicas diverge, probably because it uses {cause}")

    def _require(self, holds: bool, bug: str) -> None:
        if not holds:
            raise Violation(f"plugin {self._name!r}: {bug}; at {self._where}")

    def _check_snapshots_and_queries(self, queries: Iterator[Query]) -> None:
        incomplete = "a snapshot does not restore the whole state"
        for replica, entry, configuration in self._steps():
            machine, before = self._machine(replica), self._state(replica)
            copy = self._replicas.make(replica.group)
            restore(copy, replica.snapshot(entry.term, 0, configuration))
            self._require(self._state(copy) == before, f"{incomplete}: the copy's snapshot differs")
            self._check(copy, f"{incomplete}: the copy's check() fails")
            for query in islice(queries, QUERIES_PER_ENTRY):
                result = self._query(replica, query)
                is_pure = self._state(replica) == before and self._query(replica, query) == result
                self._require(is_pure, f"the query {query!r} changes the state, or is random")
                self._require(
                    self._query(copy, query) == result,
                    f"{incomplete}: {query!r} gets another result",
                )
            for command, operation in self._operations(replica, entry):
                if type(operation) in READY or type(operation) in UNDO:
                    trial = self._replicas.make(replica.group)
                    restore(trial, replica.snapshot(entry.term, 0, configuration))
                    self._check_ready_and_undo(trial, command, operation)
            chunks, late = machine.snapshot(), None
            is_same = self._apply(replica, entry) == self._apply(copy, entry)
            self._check(replica, "check() fails")
            self._require(is_same, f"{incomplete}: the copy applies the next entry differently")
            with contextlib.suppress(Exception):  # such as a dict that changed size
                late = b"".join(chunks)
            self._require(
                late == before,
                "snapshot() must copy the state before it returns: later changes show in it",
            )

    def _check_ready_and_undo(self, trial: Replica, command: Command, operation: Any) -> None:
        machine, moment, kind = self._machine(trial), trial.moment, type(operation)
        moment.client, moment.session = command.client, command.session

        def run(hook: str, message: Any) -> Any:
            """None if the message needs a later version."""
            if unsupported(self._name, message, dict(trial.versions)):
                return None
            moment.number += 1
            with _naming(self._plugin, f"{hook} of {operation!r:.300}"):
                method = machine.query if isinstance(message, Query) else machine.apply
                return deepcopy(method(moment, message))

        ready = run("ready", ready_of(self._plugin, operation)) if kind in READY else None
        result = run("apply", operation)
        has_succeeded = not isinstance(result, Failure)
        if ready is not None and (has_succeeded or would_block(result)):
            bug = f"ready must block exactly when {operation!r} does, but they give {ready!r} and"
            self._require(would_block(ready) == would_block(result), f"{bug} {result!r}")
        if kind in UNDO and has_succeeded:
            with _naming(self._plugin, f"undo of {operation!r:.300}"):
                undo = self._messages.copy(UNDO[kind](operation, result), Operation)
            if (undone := run("undo", undo)) is not None:
                bug = f"undo of {operation!r} gives {undo!r}, which"
                self._require(not isinstance(undone, Failure), f"{bug} fails with {undone!r}")
                self._require(not would_block(run("apply", operation)), f"{bug} gives nothing back")

    def _query(self, replica: Replica, query: Query) -> bytes | None:
        """The simulation judges exceptions, because `on_request` may keep a query from here."""
        with contextlib.suppress(Exception):
            return encode(self._machine(replica).query(replica.moment, query))
        return None

    def _check(self, replica: Replica, bug: str) -> None:
        try:
            self._machine(replica).check()
        except Exception as error:
            self._require(False, f"{bug} with {error!r}{origin(error)}")

    def _in_other_process(self) -> list[Any]:
        name = f"{self._make.__module__}:{getattr(self._make, '__qualname__', '')}"
        seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
        child = subprocess.run(
            [sys.executable, "-m", __name__],
            input=encode((name, self._logs, self._external)),
            env=os.environ | {"PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
        )
        if child.returncode:
            cause = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            warnings.warn(
                f"set order was not checked: a new process cannot run {name} ({cause})",
                stacklevel=1,
            )
            return []
        return msgspec.msgpack.decode(child.stdout, type=list[tuple[str, int]])


if __name__ == "__main__":
    name, logs, external = msgspec.msgpack.decode(
        sys.stdin.buffer.read(), type=tuple[str, Logs, bool]
    )
    with contextlib.redirect_stdout(sys.stderr):
        checksums = Replay(pkgutil.resolve_name(name), logs, external).checksums()
    sys.stdout.buffer.write(encode(checksums))
