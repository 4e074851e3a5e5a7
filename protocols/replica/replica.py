"""The replicated state of one group: operation number, log time, deduplication, machines.

The state is a function of the log alone. Each applied operation gets the next operation number. A
duplicate gets the stored response and is not applied again (Ongaro's thesis §6.3).

Responses are stored in windows. In group 0 a window lives as long as its session. In a partition it
belongs to a client and expires when log time passes its latest `not_after_us`. Windows are part of
snapshots, so stored failure texts must not change between versions.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from inspect import isgeneratorfunction
from itertools import chain, islice
from typing import Any, TypeAlias

from .. import features
from ..errors import Code
from ..plugin import (
    CONTROL,
    Cancel,
    Cancelled,
    ClientId,
    Command,
    Failure,
    GroupId,
    Internal,
    Moment,
    Notification,
    Operation,
    Result,
    SessionId,
    StateMachine,
)
from ..records import COMMANDS, CONFIGURATION, ClockMark, Entry
from ..third_party.absent import DROPPED, AbsentMachine
from ..third_party.checksums import CHECKSUMS, Checksums, Histories
from ..third_party.faults import HistoryChanged, PluginError, UnsupportedVersion, is_third_party
from ..versions import Versions, cluster_version, is_removable, not_enabled, removals
from .body_files import Ledger
from .commands import CommandCodec, Window
from .idempotency import KeyedResults
from .migrations import Migrations
from .snapshot import BODIES, KEYS, READABLE_BYTES_MAX, VERSION, WINDOWS, Header, encode

WINDOW_MAX = 65_536
"""Responses stored per window. Further operations get BUSY."""

CLIENTS_MAX = 65_536
"""Windows per partition."""

NOT_AFTER_MAX_US = 2 * 300_000_000
"""How far ahead a `not_after_us` may be: the client's 5 minutes, and as much again because a new
leader's log time may be behind what its predecessor told the client."""

WINDOWS_DROPPED_MAX = 1_000
"""Expired windows dropped per entry."""

DIGEST_OPERATIONS = 100_000
"""Operations between state comparisons, or twice the number of records if that is more."""

RELEASE_STEP = 4_000
"""Records freed per step when a replica is discarded."""

RECORD_BYTES = 100
"""The assumed size of a record in a machine without `footprint`."""

NO_DEDUP = -1
"""The sequence number of an idempotent operation, which skips deduplication."""

SESSIONS = "session"
"""The session plugin. Only it may act for a principal that has no session."""

NO_PRINCIPAL = Failure(
    Code.PERMISSION_DENIED, "no session is known by this id (any more); open another"
)

Reply: TypeAlias = list[Result]

OnFault: TypeAlias = Callable[[str, str, Exception], object]
"""Gets the plugin, the method and the exception of a fault that the replica survives."""


def leader_command(plugin: str, operations: Sequence[Operation | Internal]) -> Command:
    """A command of the leader itself. It has no client, no deadline and no deduplication."""
    sequences = [NO_DEDUP] * len(operations)
    return Command(
        plugin,
        client=0,
        session=0,
        done_below=0,
        not_after_us=0,
        sequences=sequences,
        operations=operations,
    )


class Replica:
    """One group's state on one node.

    `applied` is the last applied index, `header` that of the restored snapshot, and `digest_at` the
    operation number of the next state comparison.

    Machines may define `attach(replica)` to reach other machines or the windows,
    `deadlines_pending()` if they wait for log time, `footprint()` to estimate their bytes,
    and `release()` (see `StateMachine`).
    """

    def __init__(
        self,
        group: GroupId,
        machines: Mapping[str, StateMachine],
        codec: CommandCodec,
        digest_operations: int = DIGEST_OPERATIONS,
        migrations: Migrations | None = None,
        on_fault: OnFault = lambda *_: None,
    ) -> None:
        self.group = group
        self.on_fault = on_fault
        self.versions: Versions = ()
        """The versions in force; empty until the first configuration is applied."""
        self._migrations = migrations
        self.disabled: Sequence[str] = tuple(migrations.third_party) if migrations else ()
        """The third-party plugins that do not run here."""
        self.absent: Sequence[str] = ()
        """Those of them that are enabled; see `third_party/absent.py`."""
        self.stopped: dict[str, PluginError] = {}
        """Why each absent plugin is so, if it is installed. Not replicated."""
        self.histories = Histories(migrations.third_party if migrations else {})
        self.unsavable: dict[str, str] = {}
        """The error of each plugin whose last `snapshot` failed. Not replicated."""
        self.discarded: list[Iterator[None]] = []
        """Per removed plugin, the steps that free its state. The caller of `apply` takes them."""
        self.needs_snapshot = False
        """Set when the entries so far should never be applied again. That caller resets it."""
        self.header: Header | None = None
        self.digest_at = self._digest_operations = digest_operations
        self.machines = dict(sorted(machines.items()))
        self.codec = codec
        self.applied = self.term = 0
        self.moment = Moment(hints=[])
        self.clock_mark: ClockMark | None = None
        self.windows: OrderedDict[int, Window] = OrderedDict()
        self.keyed = KeyedResults()
        self.body_files = Ledger()
        """The queue table replaces it with its own."""
        self._attach(self.machines.values())

    def _attach(self, machines: Iterable[StateMachine]) -> None:
        for machine in machines:
            attach = getattr(machine, "attach", None)
            if attach is not None:
                attach(self)
        self._pending = [n for n, one in self.machines.items() if hasattr(one, "deadlines_pending")]

    def _ask(self, plugin: str, method: str, convert: Callable[[Any], int] = int) -> int:
        """A machine's estimate. The node can do without that of a faulty plugin."""
        machine = self.machines[plugin]
        try:
            found = getattr(machine, method)()
            if found is None and convert is int:
                raise TypeError(
                    f"{type(machine).__name__} must define {method}(), and return an int"
                )
            return convert(found)
        except Exception as error:
            if not is_third_party(type(machine)):
                raise
            self.on_fault(plugin, method, error)
            return 0

    @property
    def number(self) -> int:
        return self.moment.number

    @property
    def time_us(self) -> int:
        return self.moment.time_us

    def apply(
        self, entry: Entry, commands: Sequence[Command] | None = None, is_own: bool = False
    ) -> list[Reply]:
        """Apply the next entry and return one reply per command. `commands` saves decoding.
        With `is_own`, this node has proposed the entry and will log its checksums."""
        assert entry.index == self.applied + 1, (entry.index, self.applied)
        if entry.time_us > self.moment.time_us:
            self.moment.time_us = entry.time_us
        self.applied = entry.index
        if self.group != CONTROL:
            for window in self.windows.values():
                if window.last_not_after_us < self.moment.time_us:
                    self._drop_old_windows()
                break
        if self.keyed.tables:
            self.keyed.expire(self.moment.time_us)
        replies = []
        if entry.kind == COMMANDS:
            replies = list(map(self._apply, self.decode(entry) if commands is None else commands))
        elif entry.kind == CONFIGURATION:
            self.configure(entry.payload)
        elif entry.payload:
            self.set_clock_mark(ClockMark.decode(entry.payload))
        if self.histories and self.moment.supports(features.CHECKSUMS):
            self._end_entry(entry, is_own)
        self.term = entry.term
        return replies

    def _end_entry(self, entry: Entry, is_own: bool) -> None:
        # A new leader may have other code, and a configuration may have converted the state.
        is_boundary = entry.term != self.term or entry.kind == CONFIGURATION
        for name, history in self.histories.items():
            is_logged = name in self.machines or self.group == CONTROL
            if (history.current or is_boundary) and is_logged and name not in self.disabled:
                is_compared = is_boundary or is_own or self.histories.is_edited(name)
                if name in self.machines and is_compared:
                    rows = self._ask(name, "size")
                    history.add_state(entry.index, self.machines[name], rows, is_boundary)
                history.end_entry(entry.index)

    def decode(self, entry: Entry) -> list[Command]:
        try:
            return self.codec.decode(entry.payload)
        except PluginError as error:
            self.stop(error)
        return self.decode(entry)

    def stop(self, error: PluginError, chunks: Iterable[bytes] = ()) -> None:
        """Go on without a plugin whose state may be half changed, or raise if that is impossible.
        `chunks` are its part of a snapshot that is being restored."""
        plugin, migrations, moment = error.plugin, self._migrations, self.moment
        may_stop = migrations and migrations.stops_plugins and is_removable(plugin)
        if not may_stop or not moment.supports(features.REMOVABLE_PLUGINS):
            raise error
        error.__cause__ = error.__context__ = error.__traceback__ = None  # They hold the state.
        error.is_in_foreign_entry = self.applied > 0 and self.histories.is_edited(plugin)
        self.stopped[plugin] = error
        self.machines[plugin] = AbsentMachine(chunks)
        self.absent, self.disabled = [*self.absent, plugin], [*self.disabled, plugin]
        self.codec = self.codec.without(self.disabled)
        self.unsavable.pop(plugin, None)
        moment.hints = [hint for hint in moment.hints if not is_third_party(type(hint[1]))]
        self._attach(())

    def run(self, plugin: str, where: str, change: Callable[[StateMachine], Any]) -> Any:
        """Change a third-party plugin's state, and return the result."""
        try:
            result = change(self.machines[plugin])
        except Exception as cause:
            where += f", at entry {self.applied} of group {self.group}"
            self.stop(PluginError(plugin, where, cause))
            return DROPPED
        if plugin in self.histories and self.moment.supports(features.CHECKSUMS):
            self.histories[plugin].add_result(result)
        return result

    def _compare(self, logged: Checksums) -> Reply:
        plugin = logged.plugin
        if plugin in dict(self.versions):
            self.histories.logged_code[plugin] = logged.fingerprint
        is_checked = plugin in self.histories and plugin not in self.disabled
        if is_checked and (index := self.histories[plugin].first_difference(logged)):
            cause = HistoryChanged("the previous code computed other results or another state")
            self.stop(PluginError(plugin, f"entry {index} of group {self.group}", cause))
        return []

    def set_clock_mark(self, mark: ClockMark) -> None:
        self.clock_mark, self.moment.outage_us = mark, mark.outage_us

    def configure(self, payload: bytes) -> None:
        """Switch to the versions of a configuration. Raises `UnsupportedVersion`."""
        if self._migrations is not None and payload:
            self.set_versions(self._migrations.versions(self.group, payload))

    def set_versions(self, versions: Versions) -> None:
        """Put versions in force: drop, create and migrate the state of plugins."""
        migrations = self._migrations
        assert migrations is not None
        could_skip = self.moment.supports(features.REMOVABLE_PLUGINS)
        self.moment.cluster_version = cluster_version(versions)
        if self.versions and not could_skip and self.has_unskippable_past():
            self.needs_snapshot = True
        if versions == self.versions:
            return
        old, new = dict(self.versions), dict(versions)
        removed_before, removed = removals(self.versions), removals(versions)
        names = sorted(filter(is_removable, {**migrations.third_party, **old, **new, **removed}))
        for name in names:
            was_removed = name not in new or removed.get(name, 0) > removed_before.get(name, 0)
            if was_removed and name in old:
                del old[name]
                self._discard(name)
        before = dict(self.machines)
        for name in names:
            if name not in old:
                self.machines.pop(name, None)
                made = migrations.create(name, self.group, versions) if name in new else None
                if made is not None:
                    self.machines[name] = made
        self.absent = [name for name in names if type(self.machines.get(name)) is AbsentMachine]
        self.disabled = [name for name in names if name in self.absent or name not in new]
        migrations.require(tuple(pair for pair in versions if pair[0] not in self.absent))
        for name in sorted(self.machines):  # in place, since the order is that of snapshots
            machine = self.machines[name] = self.machines.pop(name)
            if name in new and name not in self.absent:
                try:
                    self.machines[name] = migrations.migrate(
                        name, self.group, machine, old.get(name), new[name]
                    )
                except PluginError as error:
                    self.stop(error)
                if name in self.histories and old.get(name, new[name]) < new[name]:
                    self.needs_snapshot = True  # A later fix of `convert` must not run here again.
        self.versions, self.codec = versions, self.codec.without(self.disabled)
        self._attach([one for name, one in self.machines.items() if one is not before.get(name)])

    def has_unskippable_past(self) -> bool:
        """Whether nodes may lack a plugin now, although the first entries may need it."""
        initial = self._migrations.initial if self._migrations else ()
        now = self.moment.cluster_version
        had_plugins = any(is_removable(name) for name, _ in initial)
        return had_plugins and cluster_version(initial) < features.REMOVABLE_PLUGINS <= now

    def require_plugins(self) -> None:
        """Refuse an entry whose effect depended on plugins before they became removable."""
        needed = [name for name in self.absent if self.machines[name].size()]
        if needed and not self.moment.supports(features.REMOVABLE_PLUGINS):
            raise UnsupportedVersion(
                f"entry {self.applied} of group {self.group} was written before cluster version 6,"
                f" and needs {', '.join(needed)}: install that plugin until it is applied"
            )

    def _discard(self, plugin: str) -> None:
        """Drop all that depends on a plugin's state."""
        release = getattr(self.machines.pop(plugin, None), "release", list)
        self.discarded.append(self._release_guarded(plugin, release))
        self.needs_snapshot = True
        self.unsavable.pop(plugin, None)
        self.stopped.pop(plugin, None)
        self.histories.reset(plugin)
        self._drop_responses(self.windows.values(), [plugin])
        self.keyed.tables.pop(plugin, None)
        self.digest_at = self.number + self._digest_operations

    def _drop_responses(self, windows: Iterable[Window], owners: Container[str]) -> None:
        for window in windows:
            for sequence, response in window.responses.items():
                if self.codec.owner(response) in owners:
                    window.responses[sequence] = DROPPED

    def take_notifications(self) -> list[tuple[ClientId, Notification]]:
        """Return and clear the pending client notifications."""
        notifications = self.moment.hints
        if notifications:
            self.moment.hints = []
        return notifications

    def deadlines_pending(self) -> bool:
        """True while something here waits for log time to pass."""
        return bool(self.windows or self.keyed.tables) or any(
            self._ask(name, "deadlines_pending", bool) for name in self._pending
        )

    def snapshot(
        self,
        term: int,
        configuration_index: int,
        configuration: bytes,
        bodies: Iterable[bytes] = (),
        *,
        to_compare: bool = False,
    ) -> Iterator[bytes]:
        """Capture the state now and encode it lazily. The term and configuration are those in force
        at the last applied entry. A backup passes `bodies`, which follow the header."""
        moment = self.moment
        header = Header(
            version=VERSION,
            group=self.group,
            index=self.applied,
            term=term,
            time_us=moment.time_us,
            number=moment.number,
            digest_at=self.digest_at,
            configuration_index=configuration_index,
            configuration=configuration,
            clock_mark=self.clock_mark,
            fingerprints=tuple(self.histories.logged_code.items()),
        )
        windows = [
            (key, Window(w.client, w.done_below, w.last_not_after_us, w.responses.copy()))
            for key, w in self.windows.items()
        ]
        if to_compare and moment.supports(features.REMOVABLE_PLUGINS):
            ignored = list(self.codec.third_party)  # A set in a result has no fixed order.
            if removals(self.versions):
                # A stored failure names no plugin, so it outlives a removal. A replica that skipped
                # the operation has stored another failure.
                ignored.append("")
            self._drop_responses((window for _, window in windows), ignored)
        keyed = [name for name in self.keyed.tables if not (to_compare and is_removable(name))]
        sections: list[tuple[str, Iterable[bytes]]] = [
            (BODIES, bodies),
            (WINDOWS, self.codec.encode_windows(windows)),
            (KEYS, self.keyed.snapshot(keyed)),
        ]
        for name, machine in self.machines.items():
            if is_third_party(type(machine)):
                next(chunks := self._capture(name, machine))
                sections.append((name, chunks))
            else:
                sections.append((name, machine.snapshot()))
        return encode(header, sections)

    def _capture(self, plugin: str, machine: StateMachine) -> Iterator[bytes]:
        """The first step captures the state. The others yield chunks, or raise `PluginError`."""
        early = None
        try:
            # A generator reads the state only when it runs, which would be at a later entry.
            chunks = iter(machine.snapshot())
            early = list(chunks if isgeneratorfunction(machine.snapshot) else islice(chunks, 1))
            yield b""
            for chunk in chain(early, chunks):
                if memoryview(chunk).nbytes > READABLE_BYTES_MAX:
                    raise OverflowError("a chunk exceeds 1 GiB")
                if plugin in self.stopped:
                    break
                yield bytes(chunk)
        except Exception as error:
            if early is None:
                yield b""
            self.on_fault(plugin, "snapshot", error)
            if self.machines.get(plugin) is machine:
                self.unsavable[plugin] = type(error).__name__
                self.needs_snapshot = True  # Only another attempt shows that the fault has ended.
            raise PluginError(plugin, "snapshot", error) from error
        if plugin in self.stopped:  # A shallow copy may share what the failed call has changed.
            raise PluginError(plugin, "snapshot", self.stopped[plugin])
        self.unsavable.pop(plugin, None)

    def size(self) -> int:
        """How many records a snapshot would hold now."""
        windows = sum(1 + len(window.responses) for window in self.windows.values())
        keyed = sum(len(table.records) for table in self.keyed.tables.values())
        return windows + keyed + sum(self._ask(name, "size") for name in self.machines)

    def footprint(self) -> int:
        """An estimate of the machines' bytes, to notice that they have shrunk. Not replicated."""
        return sum(
            self._ask(name, "footprint")
            if hasattr(machine, "footprint")
            else RECORD_BYTES * self._ask(name, "size")
            for name, machine in self.machines.items()
        )

    def schedule_digest(self) -> None:
        """Schedule the next state comparison."""
        self.digest_at = self.number + max(self._digest_operations, 2 * self.size())

    def release(self) -> Iterator[None]:
        """Free a discarded replica in steps.

        Freeing a million records at once would stall the node. Only containers that the machines
        name are emptied; others may be shared. That must also break their reference cycles.
        """
        steps = [_free([self.windows, *(table.records for table in self.keyed.tables.values())])]
        for name, machine in self.machines.items():
            release = getattr(machine, "release", list)
            is_ours = not is_third_party(type(machine))
            steps.append(_free(release()) if is_ours else self._release_guarded(name, release))
        self.machines.clear()
        self._pending.clear()
        for step in steps:
            yield from step

    def _release_guarded(self, plugin: str, release: Callable[[], Any]) -> Iterator[None]:
        try:
            yield from _free(release())
        except Exception as error:
            self.on_fault(plugin, "release", error)

    def check(self) -> None:
        for machine in self.machines.values():
            machine.check()

    def _apply(self, command: Command) -> Reply:
        moment = self.moment
        operations = command.operations
        if 0 < command.not_after_us < moment.time_us:
            late = Failure(Code.STALE_REQUEST, "the request arrived after its deadline; retry it")
            return [late] * len(operations)
        moment.client, moment.session, moment.principal = command.client, command.session, 0
        machine: _Changes | None = self.machines.get(command.plugin)
        if machine is None and command.plugin in self.disabled:
            return [not_enabled(command.plugin)] * len(operations)
        if machine is None:
            if command.plugin == CHECKSUMS and isinstance(operations[0], Checksums):
                return self._compare(operations[0])
            unknown = Failure(Code.UNKNOWN_PLUGIN, f"{command.plugin!r} has no state in this group")
            return [unknown] * len(operations)
        checks = False
        if command.plugin in self.codec.third_party:
            machine = _ThirdParty(self, command.plugin)
            checks = moment.supports(features.CHECKED_RESULTS)
        window = self._window(command)
        if isinstance(window, Failure):
            return [window] * len(operations)
        if window is None:
            return [self._apply_without_dedup(machine, operation) for operation in operations]
        if command.done_below > window.done_below:
            window.forget_below(command.done_below)
        done_below, responses, apply = window.done_below, window.responses, machine.apply
        if command.keys:
            apply = partial(self._apply_keyed, command, machine)
        acting, principals = bool(command.principals), iter(command.principals)
        replies: Reply = []
        for sequence, operation in zip(command.sequences, operations, strict=True):
            result: Result | None
            if acting:
                self._act_for(next(principals), command.session)
            if type(operation) is Cancel:
                result = self._cancel(machine, window, operation)
            elif sequence == NO_DEDUP:
                result = self._apply_without_dedup(machine, operation)
            elif sequence < done_below:
                result = Failure(Code.STALE_REQUEST, "a late copy of a finished request")
            else:
                result = responses.get(sequence)
                if result is None:
                    if len(responses) >= WINDOW_MAX:
                        # Not stored, as the window is full. Clients stay below this limit.
                        result = Failure(Code.BUSY, "too many unfinished operations; wait for some")
                    else:
                        moment.number += 1
                        moment.sequence = sequence
                        if acting and self._acts_for_nobody(command.plugin):
                            result = NO_PRINCIPAL
                        else:
                            result = apply(moment, operation)
                        responses[sequence] = (
                            self.codec.storable(command.plugin, result) if checks else result
                        )
                else:
                    result = self.codec.read(result)
            replies.append(result)
        return replies

    def _apply_keyed(
        self, command: Command, machine: _Changes, moment: Moment, operation: Any
    ) -> Result:
        """Apply an operation, unless its idempotency key has a result."""
        assert command.keys
        plugin = command.plugin
        key = command.keys.get(moment.sequence)
        if key is None or plugin in self.absent:
            return machine.apply(moment, operation)
        if (recorded := self.keyed.find(plugin, key)) is not None:
            return self.codec.decode_recorded(plugin, recorded)
        moment.digest = key[0]
        result = machine.apply(moment, operation)
        moment.digest = b""
        if (recorded := self.codec.encode_recorded(plugin, operation, result)) is not None:
            self.keyed.table_of(plugin).add(key, recorded, moment.time_us)
        return result

    def _act_for(self, principal: ClientId, session: SessionId) -> None:
        """Run the next operation in the session of `principal` (0: the sender's)."""
        moment = self.moment
        moment.principal = principal
        moment.session = self.session_of(principal) if principal else session

    def _acts_for_nobody(self, plugin: str) -> bool:
        return bool(self.moment.principal) and not self.moment.session and plugin != SESSIONS

    def session_of(self, client: ClientId) -> SessionId:
        """The session a client has in this group; 0 if it has none."""
        sessions: Any = self.machines.get(SESSIONS)
        return sessions.by_client.get(client, 0) if sessions is not None else 0

    def _window(self, command: Command) -> Window | Failure | None:
        """The command's deduplication window, or None if it needs none."""
        if command.client == 0:
            return None
        if self.group == CONTROL:
            if command.session == 0:
                return None
            window = self.windows.get(command.session)
            if window is None:
                return Failure(Code.SESSION_EXPIRED, "the session has ended; open a new one")
            if window.client != command.client:
                return Failure(Code.PERMISSION_DENIED, "the session belongs to another client")
            return window
        if not 0 < command.not_after_us <= self.moment.time_us + NOT_AFTER_MAX_US:
            text = "a request to a partition names a not_after at most 5 minutes ahead"
            return Failure(Code.MALFORMED, text)
        window = self.windows.get(command.client)
        if window is None:
            if len(self.windows) >= CLIENTS_MAX:
                return Failure(Code.BUSY, "too many clients at this partition; retry later")
            window = self.windows[command.client] = Window(command.client, responses={})
        else:
            self.windows.move_to_end(command.client)
        if command.not_after_us > window.last_not_after_us:
            window.last_not_after_us = command.not_after_us
        return window

    def _apply_without_dedup(self, machine: _Changes, operation: Operation | Internal) -> Result:
        if type(operation) is Cancel:
            return Failure(Code.MALFORMED, "without a session there is nothing to cancel")
        moment = self.moment
        moment.number += 1
        moment.sequence = 0
        return machine.apply(moment, operation)

    def _cancel(self, machine: _Changes, window: Window, operation: Operation) -> Result:
        assert isinstance(operation, Cancel)
        sequence = operation.cancelled
        if sequence < window.done_below:
            return Cancelled()
        result = window.responses.get(sequence)
        if result is None and len(window.responses) >= WINDOW_MAX:
            return Failure(Code.BUSY, "too many unfinished operations; wait for some")
        failure = result if isinstance(result, Failure) else None
        if self.moment.supports(features.REMOVABLE_PLUGINS):
            self.moment.number += result is not None
        elif result is DROPPED:
            self.require_plugins()
        else:
            self.moment.number += result is not None and failure is None
        if result is not None and failure is None:
            self.moment.sequence = sequence
            failure = machine.cancel(self.moment, self.codec.read(result))
        if not isinstance(failure, Failure) or failure.code is not Code.DEADLOCK:
            failure = None
        # Stored even if the operation has not arrived, so that it does nothing when it does.
        cancelled = Failure(Code.CANCELLED, "the operation was cancelled")
        window.responses[sequence] = failure or cancelled
        return Cancelled(failure)

    def _drop_old_windows(self) -> None:
        """Drop the windows of clients whose requests can no longer be retried.

        Windows are ordered by last use, so one with a distant deadline delays the others by at most
        `NOT_AFTER_MAX_US`.
        """
        windows, time_us = self.windows, self.moment.time_us
        for _ in range(WINDOWS_DROPPED_MAX):
            oldest = next(iter(windows), None)
            if oldest is None or windows[oldest].last_not_after_us >= time_us:
                return
            del windows[oldest]


class _ThirdParty:
    """Stands for a plugin's machine, which may be stopped in the middle of a command."""

    def __init__(self, replica: Replica, plugin: str) -> None:
        self._run: Callable[..., Result] = partial(replica.run, plugin)

    def apply(self, moment: Moment, operation: Any) -> Result:
        where = f"apply of {type(operation).__name__}"
        return self._run(where, lambda machine: machine.apply(moment, operation))

    def cancel(self, moment: Moment, result: Result) -> Any:
        where = f"cancel of {type(result).__name__}"
        return self._run(where, lambda machine: machine.cancel(moment, result))


_Changes: TypeAlias = StateMachine | _ThirdParty


def _free(released: Iterable[Any]) -> Iterator[None]:
    if isinstance(released, Iterator):
        yield from released
        return
    for records in released:
        while records:
            if isinstance(records, list):
                del records[-RELEASE_STEP:]
            else:
                for _ in range(min(len(records), RELEASE_STEP)):
                    records.popitem()
            yield
        records.clear()  # an emptied dict keeps its table


class Replicas(dict[GroupId, Replica]):
    """The replicas on a node. `machines` creates the state machines of a group."""

    def __init__(
        self,
        machines: Callable[[GroupId], Mapping[str, StateMachine]],
        codec: CommandCodec,
        digest_operations: int = DIGEST_OPERATIONS,
        migrations: Migrations | None = None,
    ) -> None:
        super().__init__()
        self.migrations = migrations
        self.on_fault: OnFault = lambda *_: None
        self._machines = machines
        self._codec = codec
        self._digest_operations = digest_operations

    def make(self, group: GroupId) -> Replica:
        """Create an empty replica without registering it."""
        return Replica(
            group,
            self._machines(group),
            self._codec,
            self._digest_operations,
            self.migrations,
            self.on_fault,
        )
