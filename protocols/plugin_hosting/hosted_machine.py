"""One plugin in one replica: a journal of its data, and an instance while the code works.

Every input goes to the journal, and then to the instance. An error there *stops* the plugin: the
instance is dropped, and the journal goes on, as it does on a node without the plugin. To *load* is
to replay the journal on a new instance. `states.py` lists when each of these happens.

Before cluster version 8, no snapshot is taken while the plugin cannot be saved, so the log has
every input. A journal that overflows there drops its inputs, and a new base or a restart makes it
whole again.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from .. import features
from ..hooks import MachineHooks, hook
from ..plugin import (
    CONTROL,
    Command,
    Failure,
    Moment,
    Notification,
    Result,
    SessionId,
    StateMachine,
)
from ..replica.replica import Replica, free
from ..replica.snapshot import Header, Section
from . import faults
from .checksums import Checksums
from .faults import SKIPPED, Diverged, HistoryChanged, PluginError
from .instance import Installed, Instance
from .journal import (
    STATE,
    Apply,
    Base,
    Change,
    Compare,
    Convert,
    EndEntry,
    EndSession,
    Input,
    Journal,
    Undo,
    context_of,
)
from .replay import Replay
from .round_trip import encode
from .saving import Saver
from .sections import Sections
from .states import LOADING, MISSING, NEXT, RESYNCED, RUNNING, STOPPED, Event, State


class HostedMachine(StateMachine):
    """Stands for a plugin among a replica's machines, and never raises the plugin's errors.

    `code` is None if the plugin is not installed. `instance` and `saver` exist while it runs.
    `fault` says why it has stopped, until it runs again. None of these is replicated.
    """

    def __init__(
        self, name: str, code: Installed | None, replica: Replica, journal: Journal
    ) -> None:
        self.name = name
        self.code = code
        self.journal = journal
        self.instance: Instance | None = None
        self.saver: Saver | None = None
        self.fault: PluginError | None = None
        self.has_skipped = False
        """Whether the replica has data of this plugin that no code has seen here."""
        self._state = MISSING if code is None else LOADING
        self._replica = replica
        self._sections = Sections(name, replica)
        self._loading: Iterator[None] | None = None
        self._may_drop_inputs = False
        self._is_entry_changed = False
        self._has_retried = False
        self._has_blamed_data = False
        self._begin_load()
        self.load()
        if self.instance is not None:
            self.instance.history.results = 0

    @property
    def state(self) -> State:
        return self._state

    def _on(self, event: Event) -> None:
        self._state = NEXT[self._state, event]  # type: ignore[assignment]

    def _has_instance(self) -> bool:
        return self._state in (LOADING, RUNNING)

    # --- inputs ---

    def apply(self, moment: Moment, operation: Any) -> Result:
        return self._apply(Apply(self._replica.applied, context_of(moment), operation))

    def apply_once(self, command: Command, moment: Moment, operation: Any) -> Result:
        key = command.keys.get(moment.sequence) if command.keys else None
        index, window = self._replica.applied, self._window_of(command)
        return self._apply(Apply(index, context_of(moment), operation, window, key))

    def _apply(self, one: Apply) -> Result:
        if self._may_drop_inputs and (self.save_fault or not self._has_instance()):
            self.journal.drop_excess()
        result = self._run(one)
        self.has_skipped |= self.instance is None
        return SKIPPED if self.instance is None else result

    def undo(self, command: Command, moment: Moment, stored: Result) -> Failure | None:
        if stored is SKIPPED:
            self._replica.hosting.require_guests()
        one = Undo(self._replica.applied, context_of(moment), self._window_of(command))
        failure: Failure | None = self._run(one, stored)
        return failure

    def end_session(self, moment: Moment, session: SessionId, limit: int) -> int:
        if self.is_stateless():
            return 0
        one = EndSession(self._replica.applied, context_of(moment), session, limit)
        # Sessions go on ending while a plugin is stopped. Only the earlier ones have called it.
        is_kept = session <= self.journal.last_number or not self.journal.is_full()
        return self._run(one, is_kept=is_kept) or 0

    def convert(self, version: int) -> None:
        self._run(Convert(self._replica.applied, version))

    def compare(self, logged: Checksums) -> None:
        self._run(Compare(self._replica.applied, logged))
        if self.saver:
            self.saver.confirm()

    def end_entry(self, is_boundary: bool, is_own: bool) -> None:
        is_kept = self._is_entry_changed or (is_boundary and self._has_instance())
        if is_kept or (self.instance is not None and self.instance.history.current):
            self._run(EndEntry(self._replica.applied, is_boundary), None, is_own, is_kept)
        self._is_entry_changed = False
        self._sections.on_entry()

    def _window_of(self, command: Command) -> int:
        return command.session if self._replica.group == CONTROL else command.client

    def _run(
        self, one: Input, stored: Result | None = None, is_own: bool = False, is_kept: bool = True
    ) -> Any:
        if is_kept:
            self.journal.add(one)
            self._is_entry_changed |= isinstance(one, Change)
        if (instance := self.instance) is None:
            return None
        try:
            result = instance.run(one, stored, is_own)
        except BaseException as error:
            self._stop(instance, error)
            return None
        if instance.moment.hints:
            self._pass_on_notifications(instance.moment)
        return result

    def _pass_on_notifications(self, moment: Moment) -> None:
        assert self.code is not None
        notifications, moment.hints = moment.hints, []
        for pair in notifications if type(notifications) is list else ():
            try:
                client, notification = pair
                copy = self.code.messages.copy(notification, Notification)
                self._replica.moment.notify(operator.index(client), copy)
            except BaseException as error:
                self.code.on_fault(self.name, "a notification", error.with_traceback(None))

    def storable(self, result: Result) -> Result:
        if self.code is None or result is SKIPPED:
            return SKIPPED
        is_checked = self._replica.moment.supports(features.CHECKED_RESULTS)
        stored: Result = self.code.messages.storable(result, is_checked)
        return stored

    def read(self, stored: Result) -> Result:
        result: Result = stored if self.code is None else self.code.messages.read(stored)
        return result

    # --- stopping and loading ---

    def _stop(self, instance: Instance, error: BaseException) -> None:
        replica = self._replica
        where = instance.where
        if instance.index:
            where += f", at entry {instance.index} of group {replica.group}"
        fault = PluginError(self.name, where, error, instance.index)
        if not replica.moment.supports(features.REMOVABLE_PLUGINS):
            raise fault from error
        is_edited = instance.index > 0 and instance.history.is_edited()
        fault.needs_resync = isinstance(error, Diverged) or is_edited
        is_difference = isinstance(error, Diverged | HistoryChanged)
        may_be_transient = self._state is RUNNING and not is_difference
        self.fault = fault
        self._drop_instance()
        self._on(Event.FAILED)
        if may_be_transient and not self._has_retried:
            assert self.code is not None
            self.code.on_fault(self.name, instance.where, error)
            self._has_retried = True
            self._load_again(Event.RETRIED)

    def stop(self, where: str, error: BaseException, index: int = 0) -> None:
        """Stop a running plugin, for an error that no input has raised."""
        if self.instance is not None:
            self.instance.where = where
            self.instance.index = index
            self._stop(self.instance, error)

    def blame_data(self) -> None:
        """Ask for a resync, because wrong data can make right code raise. It works only once."""
        if self.fault is not None and not self._has_blamed_data:
            self.fault.needs_resync = True
            self._has_blamed_data = True

    def resume(self) -> None:
        """Load the base that a resync has brought."""
        self._load_again(Event.RESUMED)

    def _drop_instance(self) -> None:
        if self.saver:
            self.saver.is_closed = True
        self.instance = None
        self.saver = None
        self._loading = None

    def _load_again(self, event: Event) -> None:
        if self._state is not MISSING and not self.journal.has_gap():
            self._drop_instance()
            self._on(event)
            self._begin_load()

    def _begin_load(self) -> None:
        if self.code is not None:
            instance = Instance(self.code, self._replica, self.journal.base.info)
            self._loading = self._load_steps(instance)

    def load(self) -> None:
        """Finish loading at once."""
        while self._loading is not None:
            next(self._loading, None)

    def step(self, may_drop_inputs: bool) -> bool:
        """Do a part of the loading, or of the save that a full journal needs. False at the end.

        With `may_drop_inputs`, a journal that cannot be saved may overflow until the next step.
        """
        self._may_drop_inputs = may_drop_inputs
        if self._loading is not None:
            next(self._loading, None)
        elif self.saver and self.saver.step(self.journal.is_full()):
            return True
        return self._state is LOADING

    def _load_steps(self, instance: Instance) -> Iterator[None]:
        steps = Replay(self.name, instance, self.storable).steps(self.journal, self._replica)
        while True:
            try:
                if next(steps, self) is self:
                    break
            except BaseException as error:
                self._stop(instance, error)
                return
            yield
        self.instance = instance
        self.fault = None
        self._loading = None
        self.saver = Saver(self.name, instance, self._replica, self._on_saved, self._on_save_failed)
        self._on(Event.REPLAYED)

    def resync(self, base: Base) -> None:
        """Take a leader's base in place of all earlier data."""
        if self._has_instance() or not self.journal.rebase(base):
            return
        if self._state is STOPPED:
            self._on(Event.RESYNC_ARRIVED)
        self._sections.on_resynced()
        self._has_retried = False
        self._replica.needs_snapshot = True  # A restart must not replay what went wrong.

    # --- snapshots ---

    @property
    def save_fault(self) -> PluginError | None:
        """Why the running plugin's last `snapshot` failed."""
        return self.saver.fault if self.saver else None

    def can_save(self) -> bool:
        saver = self.saver
        return saver is not None and saver.is_confirmed(self._replica.applied) and not saver.fault

    def _on_saved(self, base: Base) -> None:
        if self.journal.rebase(base):
            self._sections.on_saved()
            self._has_retried = False

    def _on_save_failed(self, error: BaseException) -> None:
        """The plugin serves on for as long as its journal has room."""
        assert self.code is not None
        self.code.on_fault(self.name, "snapshot", error)
        if self.journal.is_full() and self._replica.moment.supports(features.PLUGIN_JOURNALS):
            self.stop("snapshot", error)

    def hash_parts(self, digests: dict[str, bytes]) -> Iterable[bytes]:
        return self.saver.hash_parts(digests) if self.saver else ()

    def sections(self, to_compare: bool) -> list[Section]:
        saver = self.saver if self.can_save() else None
        return self._sections.capture(self.journal, saver, to_compare)

    def restore(self, chunk: bytes) -> None:
        self._sections.add_chunk(chunk)

    def restore_piece(self, piece: bytes) -> None:
        self._sections.add_piece(piece)

    def restore_position(self, header: Header) -> None:
        """Begin to load the snapshot, which is now complete."""
        version = self.journal.base.info.version
        base = self._sections.take_base(header, version, has_state=not self.is_stateless())
        self.journal = Journal(base, self.journal.bytes_max)
        self.fault = None
        self.has_skipped = any(kind == STATE for kind, _ in base.parts)
        self._load_again(Event.RESTORED)

    # --- the other methods of a machine ---

    def query(self, moment: Moment, query: Any) -> Result:
        raise NotImplementedError("the guard reads the plugin's own machine")

    def snapshot(self) -> Iterable[bytes]:
        raise NotImplementedError("a replica takes a guest's sections")

    def is_stateless(self) -> bool:
        return self.instance is not None and self.instance.machine is None

    def size(self) -> int:
        return 0 if self.instance is None else self.instance.size()

    def footprint(self) -> int:
        if (one := self.instance) is None:
            return self.journal.base.size + self.journal.input_bytes()
        return one.ask("footprint", lambda: hook(one.machine, MachineHooks.footprint)())

    def deadlines_pending(self) -> bool:
        if (one := self.instance) is None:
            return False
        declared = MachineHooks.deadlines_pending
        return bool(one.ask(declared.__name__, lambda: bool(hook(one.machine, declared)())))

    def wait_state(self, moment: Moment, session: SessionId, number: int) -> Result | None:
        """A bug fails this wait, and not the keepalive that carries it."""
        if self.code is None or self.instance is None or self.instance.machine is None:
            return None
        try:
            copy = msgspec.structs.replace(moment, hints=[])
            found = hook(self.instance.machine, MachineHooks.news)(copy, session, number)
            if isinstance(found, Failure):
                found = self.code.messages.copy(found, Result)
            tokens = (getattr(found, "token", 0), getattr(found, "tokens", None))
            msgspec.msgpack.decode(encode(tokens), type=tuple[int, tuple[int, ...] | None])
        except BaseException as error:
            self.code.on_fault(self.name, "wait_state", error)
            return faults.failure(self.name, "wait_state", error)
        return found

    def on_new_cluster(self) -> None:
        try:
            if self.instance is not None:
                hook(self.instance.machine, MachineHooks.on_new_cluster)()
        except BaseException as error:
            self.stop("on_new_cluster", error)

    def release(self) -> Iterator[None]:
        instance = self.instance
        self._loading = None
        self.saver = None

        def steps(machine: Any) -> Iterator[None]:
            yield from free(hook(machine, MachineHooks.release)())

        if instance is not None:
            left = steps(instance.machine)
            while instance.ask("release", lambda: next(left, self) is not self):
                yield

    def check(self) -> None:
        assert (self._state is RUNNING) == (self.instance is not None) == (self.saver is not None)
        assert (self._state is LOADING) == (self._loading is not None)
        assert (self._state is MISSING) == (self.code is None)
        assert self.fault is not None or self._state not in (STOPPED, RESYNCED)
        if self.instance is not None and self.instance.machine is not None:
            self.instance.machine.check()
