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
from typing import Any, TypeAlias

from ..errors import Code
from ..hooks import MachineHooks, has_hook, hook
from ..migration import rules
from ..plugin import (
    CONTROL,
    NO_DEDUP,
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
from ..versions import Versions, cluster_version, is_removable, removals
from .body_files import Ledger
from .commands import CommandCodec, EncodedResult, Window
from .hosting import Guest, Hosting
from .idempotency import KeyedResults
from .migrations import Migrations, migrate
from .snapshot import BODIES, KEYS, VERSION, WINDOWS, Header, Section, encode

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

SESSIONS = "session"
"""The session plugin. Only it may act for a principal that has no session."""

NO_PRINCIPAL = Failure(
    Code.PERMISSION_DENIED, "no session is known by this id (any more); open another"
)

DROPPED = Failure(Code.UNSUPPORTED, "the plugin was removed, with the effect of this operation")
"""Takes the place of a removed plugin's stored responses."""

_CANCELLED = Failure(Code.CANCELLED, "the operation was cancelled")

Reply: TypeAlias = list[Result]


class Replica:
    """One group's state on one node.

    `applied` is the last applied index, `header` that of the restored snapshot, and `digest_at` the
    operation number of the next state comparison.

    `machines` also has the guests of `hosting`. `hooks.py` lists the optional methods of a machine.
    """

    def __init__(
        self,
        group: GroupId,
        machines: Mapping[str, StateMachine],
        codec: CommandCodec,
        digest_operations: int = DIGEST_OPERATIONS,
        migrations: Migrations | None = None,
        hosting: Callable[[Replica], Hosting] = Hosting,
    ) -> None:
        self.group = group
        self.hosting = hosting(self)
        self.versions: Versions = ()
        """The versions in force; empty until the first configuration is applied."""
        self._migrations = migrations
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

    def has_applied(self, client: int, sequence: int) -> bool:
        """Whether a copy of this operation would have no further effect."""
        window = self.windows.get(client)
        return window is not None and (
            sequence in window.responses or 0 <= sequence < window.done_below
        )

    def _attach(self, machines: Iterable[StateMachine]) -> None:
        for machine in machines:
            hook(machine, MachineHooks.attach)(self)
        declared = MachineHooks.deadlines_pending
        self._pending = [name for name, one in self.machines.items() if has_hook(one, declared)]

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
            if commands is None:
                commands = self.decode(entry)
            if self.hosting.guests:
                self.hosting.set_commands(commands)
            replies = list(map(self._apply, commands))
        elif entry.kind == CONFIGURATION:
            self.configure(entry.payload)
        elif entry.payload:
            self.set_clock_mark(ClockMark.decode(entry.payload))
        if self.hosting.guests:
            self.hosting.end_entry(entry, is_own)
        self.term = entry.term
        return replies

    def decode(self, entry: Entry) -> list[Command]:
        return self.codec.decode(entry.payload)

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
        self.moment.cluster_version = cluster_version(versions)
        if versions == self.versions:
            return
        migrations.require(tuple(pair for pair in versions if not is_removable(pair[0])))
        if self.versions and (
            cluster_version(self.versions) < rules.PLUGIN_JOURNALS <= self.moment.cluster_version
        ):
            self._compare_anew()
        old, new, before = dict(self.versions), dict(versions), dict(self.machines)
        self.hosting.set_versions(versions)
        for name in sorted(self.machines):  # in place, since the order is that of snapshots
            machine = self.machines.pop(name)
            if name in new and not is_removable(name):
                plugin = migrations.plugins[name]
                machine = migrate(plugin, self.group, machine, old.get(name), new[name])
                hook(machine, MachineHooks.on_cluster_version)(
                    cluster_version(self.versions), self.moment.cluster_version
                )
            self.machines[name] = machine
        self.versions = versions
        self._attach([one for name, one in self.machines.items() if one is not before.get(name)])

    def discard(self, plugin: str, machine: StateMachine) -> None:
        """Drop all that depends on a removed plugin's state."""
        self.machines.pop(plugin, None)
        self.discarded.append(free(hook(machine, MachineHooks.release)()))
        self.needs_snapshot = True
        _drop_responses(self.windows.values(), lambda one: self.codec.owner(one) == plugin)
        self.keyed.tables.pop(plugin, None)
        self._compare_anew()

    def _compare_anew(self) -> None:
        """The size of a plugin's state may have set the schedule, and some replicas lacked it."""
        self.digest_at = self.number + self._digest_operations

    def postpone_snapshot(self) -> None:
        """Ask for one again after the next entry."""
        self.needs_snapshot = True

    def take_notifications(self) -> list[tuple[ClientId, Notification]]:
        """Return and clear the pending client notifications."""
        notifications = self.moment.hints
        if notifications:
            self.moment.hints = []
        return notifications

    def deadlines_pending(self) -> bool:
        """True while something here waits for log time to pass."""
        return bool(self.windows or self.keyed.tables) or any(
            hook(self.machines[name], MachineHooks.deadlines_pending)() for name in self._pending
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
            fingerprints=tuple(self.hosting.logged_code.items()),
        )
        empty: dict[int, Result] = {}  # One for all idle sessions, which can be 100,000.
        windows = [
            Window(w.client, w.done_below, w.last_not_after_us, w.responses.copy() or empty)
            for w in self.windows.values()
        ]
        if to_compare and moment.supports(rules.REMOVABLE_PLUGINS):
            # A stored failure names no plugin. A replica that skipped the operation, or runs other
            # code, has stored another one.
            all_failures = moment.supports(rules.PLUGIN_JOURNALS) or removals(self.versions)

            def is_ignored(response: Result) -> bool:
                if type(response) is EncodedResult:
                    return True
                return bool(all_failures) and not self.codec.owner(response)

            _drop_responses(windows, is_ignored)
        keyed = [name for name in self.keyed.tables if not (to_compare and is_removable(name))]
        sections: list[Section] = [
            (BODIES, bodies),
            (WINDOWS, self.codec.encode_windows(zip(list(self.windows), windows, strict=True))),
            (KEYS, self.keyed.snapshot(keyed)),
        ]
        for name, machine in self.machines.items():
            guest = self.hosting.guests.get(name)
            sections += guest.sections(to_compare) if guest else [(name, machine.snapshot())]
        return encode(header, sections)

    def size(self, without: Container[str] = ()) -> int:
        """How many records a snapshot would hold now."""
        windows = sum(1 + len(window.responses) for window in self.windows.values())
        keyed = [len(one.records) for name, one in self.keyed.tables.items() if name not in without]
        rows = [one.size() for name, one in self.machines.items() if name not in without]
        return windows + sum(keyed) + sum(rows)

    def footprint(self) -> int:
        """An estimate of the machines' bytes, to notice that they have shrunk. Not replicated."""
        return sum(hook(machine, MachineHooks.footprint)() for machine in self.machines.values())

    def memory_bytes(self) -> int:
        """An estimate of the machines' memory, as the node's limits count it. Not replicated."""
        return sum(hook(one, MachineHooks.memory_bytes)() for one in self.machines.values())

    def discard_effects(self) -> None:
        """Forget the notifications and new body files of entries that were applied before."""
        self.take_notifications()
        self.body_files.take_created()

    def stand_in_for(self, freed: Replica) -> None:
        """Make this empty replica show another's position and body files, which stay on disk."""
        self.applied = freed.applied
        self.term = freed.term
        self.moment.number = freed.number
        self.moment.time_us = freed.time_us
        self.moment.outage_us = freed.moment.outage_us
        self.moment.cluster_version = freed.moment.cluster_version
        self.body_files = Ledger()
        for file in freed.body_files.live.values():
            self.body_files.add(file)

    def unloadable(self) -> list[str]:
        """The machines of group 0 that a follower can do without. Empty if they have no records."""
        machines = self.machines
        names = [name for name in machines if hook(machines[name], MachineHooks.may_unload)()]
        return names if any(machines[name].size() for name in names) else []

    def swap_unloadable(self, empty: Replica) -> None:
        """Swap the `unloadable` machines, and the sessions' windows, for an empty replica's."""
        names = self.unloadable()
        for name in names:
            machine = self.machines[name]
            self.machines[name] = empty.machines[name]
            empty.machines[name] = machine
        self.windows, empty.windows = empty.windows, self.windows
        self._attach([self.machines[name] for name in names])

    def schedule_digest(self) -> None:
        """Schedule the next state comparison."""
        if self.moment.supports(rules.PLUGIN_JOURNALS):
            size = self.size(without=self.hosting.guests)
        else:
            self.hosting.load()
            size = self.size()
        self.digest_at = self.number + max(self._digest_operations, 2 * size)

    def release(self) -> Iterator[None]:
        """Free a discarded replica in steps.

        Freeing a million records at once would stall the node. Only containers that the machines
        name are emptied; others may be shared. That must also break their reference cycles.
        """
        steps = [free([self.windows, *(table.records for table in self.keyed.tables.values())])]
        steps += [free(hook(machine, MachineHooks.release)()) for machine in self.machines.values()]
        self.hosting = Hosting(self)
        self.machines.clear()
        self._pending.clear()
        for step in steps:
            yield from step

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
        machine = self.machines.get(command.plugin)
        if machine is None:
            return self.hosting.apply(command)
        guest = self.hosting.guests.get(command.plugin)
        window = self._window(command)
        if isinstance(window, Failure):
            return [window] * len(operations)
        if window is None:
            return [self._apply_without_dedup(machine, operation) for operation in operations]
        if command.done_below > window.done_below:
            window.forget_below(command.done_below)
        done_below, responses, apply = window.done_below, window.responses, machine.apply
        if guest is not None:
            apply = partial(guest.apply_once, command)
        elif command.keys:
            apply = partial(self._apply_keyed, command, machine)
        acting, principals = bool(command.principals), iter(command.principals)
        replies: Reply = []
        for sequence, operation in zip(command.sequences, operations, strict=True):
            result: Result | None
            if acting:
                self._act_for(next(principals), command.session)
            if type(operation) is Cancel:
                result = self._cancel(command, window, operation)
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
                        responses[sequence] = result if guest is None else guest.storable(result)
                elif guest is not None:
                    result = guest.read(result)
            replies.append(result)
        return replies

    def _apply_keyed(
        self, command: Command, machine: StateMachine, moment: Moment, operation: Any
    ) -> Result:
        """Apply an operation, unless its idempotency key has a result."""
        assert command.keys
        plugin = command.plugin
        key = command.keys.get(moment.sequence)
        if key is None:
            return machine.apply(moment, operation)
        digest, key = key[0], self.keyed.locate(plugin, key, operation, moment)
        if (recorded := self.keyed.find(plugin, key)) is not None:
            return self.codec.decode_recorded(plugin, recorded)
        moment.digest = digest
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

    def _apply_without_dedup(
        self, machine: StateMachine, operation: Operation | Internal
    ) -> Result:
        if type(operation) is Cancel:
            return Failure(Code.MALFORMED, "without a session there is nothing to cancel")
        moment = self.moment
        moment.number += 1
        moment.sequence = 0
        return machine.apply(moment, operation)

    def _cancel(self, command: Command, window: Window, operation: Operation) -> Result:
        assert isinstance(operation, Cancel)
        sequence = operation.cancelled
        if sequence < window.done_below:
            return Cancelled()
        result = window.responses.get(sequence)
        if result is None and len(window.responses) >= WINDOW_MAX:
            return Failure(Code.BUSY, "too many unfinished operations; wait for some")
        failure = result if isinstance(result, Failure) else None
        counts_failures = self.moment.supports(rules.REMOVABLE_PLUGINS)
        self.moment.number += result is not None and (counts_failures or failure is None)
        guest: Guest | None = self.hosting.guests.get(command.plugin)
        if result is not None and (guest is not None or failure is None):
            self.moment.sequence = sequence
            if guest is not None:
                failure = guest.undo(command, self.moment, result)
            else:
                failure = self.machines[command.plugin].cancel(self.moment, result)
        # Stored even if the operation has not arrived, so that it does nothing when it does.
        stored = window.responses[sequence] = cancelled_response(failure)
        return Cancelled(None if stored is _CANCELLED else stored)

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


def cancelled_response(failure: object) -> Failure:
    """What a window keeps of a cancelled operation. Its client must learn of a deadlock."""
    return failure if isinstance(failure, Failure) and failure.code is Code.DEADLOCK else _CANCELLED


def _drop_responses(windows: Iterable[Window], is_dropped: Callable[[Result], bool]) -> None:
    for window in windows:
        for sequence, response in window.responses.items():
            if is_dropped(response):
                window.responses[sequence] = DROPPED


def free(released: Iterable[Any]) -> Iterator[None]:
    """The steps that free what a machine's `release` has returned."""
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
        hosting: Callable[[Replica], Hosting] = Hosting,
    ) -> None:
        super().__init__()
        self.migrations = migrations
        self._hosting = hosting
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
            self._hosting,
        )
