"""Runs a plugin's state machine on the inputs of its journal, as they come or in a replay.

The methods raise whatever the plugin raises. The instance is then dropped, because its state may be
half changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from inspect import isgeneratorfunction
from itertools import chain, islice
from typing import Any, TypeAlias

from ..errors import Code
from ..hooks import MachineHooks, hook
from ..migration import rules
from ..plugin import CONTROL, Failure, GroupId, Moment, Plugin, Result
from ..replica.idempotency import KeyedResults
from ..replica.migrations import machines_of, migrate
from ..replica.replica import Replica
from ..replica.snapshot import READABLE_BYTES_MAX
from .checksums import History
from .faults import SNAPSHOT, HistoryChanged
from .journal import Apply, BaseInfo, Compare, Convert, EndEntry, EndSession, Input, Undo
from .round_trip import RoundTrip
from .state_size import StateSize
from .undos import ExpectedUndos

RELEASE_STEP = 1_000
"""A plugin releases a session's items in steps of this size."""
RELEASE_STEPS_MAX = 100_000

OnFault: TypeAlias = Callable[[str, str, BaseException], object]
"""Gets the plugin, the method and the exception of a fault that does not stop the plugin."""


def for_reading(moment: Moment) -> Moment:
    """A copy of a replica's moment that does not identify the group's last writer."""
    return Moment(
        moment.number,
        moment.time_us,
        cluster_version=moment.cluster_version,
        outage_us=moment.outage_us,
    )


class Installed:
    """A plugin's code on this node. Without a fingerprint, its edits are not checked."""

    def __init__(self, plugin: Plugin) -> None:
        self.plugin = plugin
        self.name = plugin.name
        self.fingerprint: bytes = getattr(plugin, "__fingerprint__", None) or b""
        self.messages = RoundTrip(plugin.name, plugin.messages)
        self.undos = ExpectedUndos(self.messages)
        self.on_fault: OnFault = lambda *_: None
        self.on_work: Callable[[GroupId], object] = lambda _: None
        """Asks the node for a turn, because the plugin has work in this group."""


class Instance:
    """`machine` is None in a group in which the plugin has no state."""

    def __init__(self, code: Installed, replica: Replica, info: BaseInfo) -> None:
        self.name = code.name
        self.machine: Any = None
        self.version = info.version
        self.history = History(code.fingerprint, info.logged_code)
        self.state_size = StateSize()
        self.keys = KeyedResults()
        self.keys.shortfall = replica.keyed.shortfall
        self.moment = Moment()
        """That of the last change, with its notifications."""
        self.where = "machine"
        """What runs."""
        self.index = 0
        """The entry that it runs for, if any."""
        self._code = code
        self._replica = replica

    def create(self) -> None:
        plugin = self._code.plugin
        group = self._replica.group
        newest = machines_of([plugin], group).get(plugin.name)
        if newest is not None:
            self._adopt(migrate(plugin, group, newest, None, self.version))

    def _adopt(self, machine: Any) -> None:
        if machine is not self.machine:
            self.machine = machine
            hook(machine, MachineHooks.attach)(self._replica)

    def restore(self, chunks: Iterator[bytes]) -> Iterator[None]:
        if self.machine is None:
            return
        self.where = "restore"
        stored = blake2b()
        again = blake2b()
        size = largest_chunk = 0
        for chunk in chunks:
            self.machine.restore(chunk)
            stored.update(chunk)
            size += len(chunk)
            largest_chunk = max(largest_chunk, len(chunk))
            yield
        self.where = "restored"
        self.machine.restored()
        self.state_size.on_saved(size, self.size(), largest_chunk)
        # No later entry may show that edited code has lost a part of the snapshot.
        if self.history.is_edited():
            for chunk in self.chunks():
                again.update(chunk)
                yield
            if again.digest() != stored.digest():
                raise HistoryChanged("the previous code wrote another snapshot")

    def chunks(self) -> Iterator[bytes]:
        """Capture the machine's state now."""
        if self.machine is None:
            return iter(())
        captured = self.machine.snapshot()
        chunks = iter(captured)
        # A generator reads the state only when it runs, which would be at a later entry.
        is_generator = isgeneratorfunction(self.machine.snapshot)
        early = list(chunks if is_generator else islice(chunks, 1))
        checked = map(_checked_chunk, chain(early, chunks))
        is_lazy = chunks is captured and not is_generator
        return self.state_size.measure(checked, self.size(), is_lazy)

    def ask(self, method: str, call: Callable[[], Any]) -> int:
        """An estimate of the machine's, which the node can do without."""
        try:
            found = 0 if self.machine is None else call()
            if found is None:
                kind = type(self.machine).__name__
                raise TypeError(f"{kind} must define {method}(), and return an int")
            return min(max(0, int(found)), 1 << 48)
        except BaseException as error:
            self._code.on_fault(self._code.name, method, error)
            return 0

    def size(self) -> int:
        return self.ask("size", lambda: self.machine.size())

    def run(self, one: Input, stored: Result | None = None, is_own: bool = False) -> Any:
        """`stored` is the response that an `Undo` refers to. With `is_own`, this node has proposed
        the entry, and will log its checksums."""
        self.index = one.index
        match one:
            case Apply():
                return self._apply(one)
            case EndEntry():
                return self._end_entry(one, is_own)
            case Compare():
                self.where = "a comparison"
                return self.history.compare(one.logged)
            case Undo():
                return self._undo(one, stored)
            case EndSession():
                return self._end_session(one)
            case Convert(version=new) if new > self.version:
                old = self.version
                self.version = new
                self.where = f"convert from version {old} to {new}"
                if self.machine is not None:
                    plugin = self._code.plugin
                    group = self._replica.group
                    self._adopt(migrate(plugin, group, self.machine, old, new))
        return None

    def _apply(self, one: Apply) -> Result:
        name = self._code.name
        messages = self._code.messages
        key = one.key
        moment = self.moment = one.moment()
        if self.machine is None:
            return Failure(Code.UNKNOWN_PLUGIN, f"{name!r} has no state in this group")
        time_us = moment.time_us
        if key is not None:
            if moment.supports(rules.PLUGIN_JOURNALS):
                self.keys.expire_all(name, time_us)
            recorded = self.keys.find(name, key)
            if recorded is not None:
                known: Result = messages.read(recorded)
                return known
            moment.digest = key[0]
        self.where = "reading a stored message"
        operation = messages.decode(one.operation)
        self.where = f"apply of {type(operation).__name__}"
        result: Result = self._counted(self.machine.apply(moment, operation))
        self.state_size.on_applied(len(one.operation))
        self._code.undos.on_applied(one.context.client, one.operation, operation, result)
        if key is not None and not isinstance(result, Failure):
            self.keys.table_of(name).add(key, messages.recorded(result), time_us)
        return result

    def _undo(self, one: Undo, stored: Result | None) -> Failure | None:
        moment = self.moment = one.moment()
        if stored is None or isinstance(stored, Failure) or self.machine is None:
            return stored if isinstance(stored, Failure) else None
        result = self._code.messages.read(stored)
        self.where = f"cancel of {type(result).__name__}"
        failure = self._counted(self.machine.cancel(moment, result))
        checked = self._code.messages.storable(failure) if isinstance(failure, Failure) else None
        return checked if isinstance(checked, Failure) else None

    def _end_session(self, one: EndSession) -> int:
        """A plugin releases everything and uses none of the limit. Otherwise its state would decide
        at which entry the session's locks pass on."""
        moment = self.moment = one.moment()
        self.where = "end_session"
        if self.machine is None:
            return 0
        if not moment.supports(rules.REMOVABLE_PLUGINS):
            return int(self.machine.end_session(moment, one.session, one.limit))
        for _ in range(RELEASE_STEPS_MAX):
            if (self.machine.end_session(moment, one.session, RELEASE_STEP) or 0) < RELEASE_STEP:
                return int(self._counted(0))
        released = RELEASE_STEPS_MAX * RELEASE_STEP
        raise OverflowError(f"it has released {released:,} items, and reports more")

    def _counted(self, result: Any) -> Any:
        if self.moment.supports(rules.CHECKSUMS):
            self.history.add_result(result)
        return result

    def _end_entry(self, one: EndEntry, is_own: bool) -> None:
        history = self.history
        # Group 0's checksums name the code in force, also for a plugin without state there.
        is_logged = self.machine is not None or self._replica.group == CONTROL
        if is_logged and (history.current or one.is_boundary):
            history.end_results()
            is_compared = one.is_boundary or is_own or history.is_edited()
            if history.fingerprint and self.machine is not None and is_compared:
                self.where = SNAPSHOT
                history.add_state(one.index, self.machine, self.size(), one.is_boundary)
            history.end_entry(one.index)


def _checked_chunk(chunk: bytes) -> bytes:
    if memoryview(chunk).nbytes > READABLE_BYTES_MAX:
        raise OverflowError("a chunk exceeds 1 GiB")
    return bytes(chunk)
