"""One turn of a node: pass all input to the engine, then carry out its effects.

The clock, sockets and storage are arguments, so the server and the simulator run this same code.
Each of them decides when the next turn is due.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ...protocols.records import Record, WriteNumber
from ..engine.engine import Effects, Engine
from ..storage.maintenance import DiskMaintenance
from ..storage.space import SpaceMonitor
from ..stores.dispatcher import Submission

TRANSFER_WAIT_S = 1.0
"""How long a graceful stop accepts transfers, and repeats those that were turned down."""

STOP_MAX_S = 5.5
"""A graceful stop then ends, whatever is in progress. Operators allow a node 6 s to exit."""

REDIRECT_S = 0.1
"""How long a stopping leader keeps redirecting clients, which saves them a keepalive timeout."""

LEAVING_POLL_S = 0.01
"""The longest interval between turns during a graceful stop."""

LONE_OPERATIONS = 2
"""A turn with more is part of a load, whose next requests must not wait for the disk."""

BACKLOG_RECORDS = 16_384
"""More records than this waiting for the disk: clients' operations are refused as BUSY."""

DISK_IS_SLOW = Failure(
    Code.BUSY, f"the leader's disk cannot keep up: over {BACKLOG_RECORDS} records wait; retry later"
)


class Writer(Protocol):
    """The part of `LogWriter` used here."""

    durable: WriteNumber
    notify: bool

    @property
    def backlog(self) -> int: ...
    @property
    def hangs(self) -> bool: ...
    @property
    def is_quick(self) -> bool: ...
    def submit(self, write_number: WriteNumber, records: Sequence[Record]) -> None: ...
    def submit_and_wait(self, write_number: WriteNumber, records: Sequence[Record]) -> None: ...


class StoreTasks(Protocol):
    """The part of `StoreDispatcher` used here."""

    def execute(self, tasks: Sequence[Submission]) -> None: ...
    def deliver(self, engine: Engine) -> None: ...


@dataclass(kw_only=True, slots=True, eq=False)
class TurnRunner:
    """Runs the turns of one engine."""

    engine: Engine
    clock: Callable[[], float]
    """Times a graceful stop and the slices of disk maintenance."""
    schedule: Callable[[], None]
    """Requests another turn."""
    receive: Callable[[Engine, float], int]
    send: Callable[[Engine, Effects], None]
    writer: Writer
    maintenance: DiskMaintenance
    space: SpaceMonitor
    store: StoreTasks
    before_effects: Callable[[Effects], None]
    """Must persist `effects.cluster`."""
    after_effects: Callable[[Effects], None]
    """Must stop the node if `may_exit` is set."""

    leaving_until: float | None = None
    """When `TRANSFER_WAIT_S` ends; None unless a graceful stop has begun."""
    may_exit: bool = False
    """Whether the graceful stop has finished or timed out."""
    _redirect_until: float = 0.0
    _handing_over: bool = False
    _durable: WriteNumber = 0

    def start(self, now: float) -> None:
        """Start the engine and carry out its first effects."""
        self._execute(self.engine.start(now))

    def run(self, now: float) -> int:
        """Take one turn at the engine's time `now`. Return the number of client operations."""
        engine, writer = self.engine, self.writer
        engine.begin(now)
        if writer.durable > self._durable:
            self._durable = writer.durable
            engine.durable(self._durable)
        self.maintenance.deliver(engine)
        self.store.deliver(engine)
        slow_disk = DISK_IS_SLOW if writer.backlog > BACKLOG_RECORDS else None
        refusing = self.space.failure or slow_disk
        if refusing is not engine.refusing:
            engine.set_refusing(refusing)
        operations = self.receive(engine, now)
        if self.leaving_until is not None:
            self._transfer_leaderships(self.leaving_until)
        if self.space.failure is not None or writer.hangs:
            self.maintenance.transfer_leaderships(engine)
        self._execute(engine.end(), is_lone=operations <= LONE_OPERATIONS)
        self.maintenance.work(self.clock())
        return operations

    def on_durable(self, write_number: WriteNumber) -> None:
        """Request a turn, unless the engine already knows of this write."""
        if write_number > self._durable:
            self.schedule()

    def leave(self) -> None:
        """Begin a graceful stop."""
        self.leaving_until = self.clock() + TRANSFER_WAIT_S
        self.schedule()

    def _transfer_leaderships(self, until: float) -> None:
        """Transfer every leadership, then stay briefly to redirect clients."""
        now, log = self.clock(), self.engine.log
        if now >= until:
            log.decline_transfers()
        if not log.transfer():
            self._redirect_until = max(self._redirect_until, min(until, now + REDIRECT_S))
        # The turn that ends a handover sends its report, which an exit would drop.
        was_handing_over, self._handing_over = self._handing_over, log.is_transferring()
        if was_handing_over or self._handing_over:
            self._redirect_until = min(until - TRANSFER_WAIT_S + STOP_MAX_S, now + REDIRECT_S)
        self.may_exit = now >= self._redirect_until

    def _execute(self, effects: Effects, is_lone: bool = False) -> None:
        engine, writer = self.engine, self.writer
        self.before_effects(effects)
        if is_lone and effects.records and engine.log.writes_alone() and writer.is_quick:
            self.send(engine, effects)
            self._write_at_once(effects)
            self._watch_writes()
        else:
            self._watch_writes()
            # Submitting the write before sending gives 16 % more throughput at 128 tasks.
            if effects.records:
                writer.submit(effects.write_number, effects.records)
            self.send(engine, effects)
        if effects.disk_tasks:
            self.maintenance.submit(effects.disk_tasks)
        if effects.store_tasks:
            self.store.execute(effects.store_tasks)
        self.after_effects(effects)

    def _watch_writes(self) -> None:
        writer = self.writer
        writer.notify = self.engine.log.awaits_disk()
        if writer.notify and writer.durable > self._durable:
            self.schedule()

    def _write_at_once(self, effects: Effects) -> None:
        """A node with nothing else to do waits briefly for its disk. The log's thread then has the
        GIL to itself, and a follower needs no second turn to acknowledge."""
        engine, writer = self.engine, self.writer
        writer.submit_and_wait(effects.write_number, effects.records)
        if writer.durable >= effects.write_number:
            self._durable = writer.durable
            self.send(engine, engine.durable_between_turns(self._durable))
            if engine.log.has_entries_to_apply():
                self.schedule()
