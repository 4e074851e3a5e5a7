"""The lock plugin: validates requests, sweeps for deadlocks, and ends deferrals and timeouts.

Only the leader checks deadlines and the whole graph. It proposes what it finds, and the table
checks again when the entry is applied.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

from ..checking import BAD_NAME, Checks, ValidatingPlugin, is_valid_name, refuse_name
from ..common.long_polls import LongPolls
from ..errors import Code
from ..limits import catalog
from ..limits.catalog import Use
from ..limits.names import SESSION_ALLOWANCE
from ..metrics import Metric, described
from ..plugin import CONTROL, Failure, GroupId, Internal, Message, NodeId, Request, run_queries
from .messages import (
    CLAIMS_PER_OWNER_MAX,
    ENCLOSING_MAX,
    MESSAGES,
    REQUEST_ID_BYTES,
    TIMEOUT_MAX_US,
    Acquire,
    AcquireAll,
    BreakDeadlock,
    Downgrade,
    ForceRelease,
    LockEvents,
    Release,
    ReleaseTimed,
    SetDetection,
    SetLockTimeout,
    Upgrade,
    Watch,
)
from .resolver import ENQUEUE
from .sweep import Sweep
from .table import LOCKS_MAX, TABLE_FULL, LockTable

DETECTIONS = ("both", "enqueue", "sweep")
"""Names of the deadlock detection modes, indexed by mode number."""

OPENINGS_MAX = 8
"""Deferrals, and timeouts, that one entry ends; each may grant 1,000 waits."""

BREAKS_MAX = 8
"""Deadlocks broken by one entry; each may release 1,000 locks."""

LOCK_DELAY_MAX_US = 3_600_000_000

_BAD_DELAY = Failure(Code.MALFORMED, "lock_delay must be from 0 seconds to 1 hour")
_BAD_REQUEST_ID = Failure(Code.MALFORMED, f"request_id has at most {REQUEST_ID_BYTES} bytes")
_BAD_NAMES = Failure(Code.MALFORMED, f"request 1 to {CLAIMS_PER_OWNER_MAX} distinct locks at once")
_BAD_ENCLOSING = Failure(Code.MALFORMED, f"name at most {ENCLOSING_MAX} enclosing owners")
_BAD_TIMEOUT = Failure(Code.MALFORMED, "a lock's timeout must be from 0 seconds to 10 years")


def _check_acquire(operation: Acquire) -> Failure | None:
    if not 0 <= operation.lock_delay_us <= LOCK_DELAY_MAX_US:
        return _BAD_DELAY
    if len(operation.request_id) > REQUEST_ID_BYTES:
        return _BAD_REQUEST_ID
    if len(operation.enclosing) > ENCLOSING_MAX:
        return _BAD_ENCLOSING
    return None if is_valid_name(operation.name) else BAD_NAME


def _check_acquire_all(operation: AcquireAll) -> Failure | None:
    names = operation.names
    if not 0 <= operation.lock_delay_us <= LOCK_DELAY_MAX_US:
        return _BAD_DELAY
    if not 1 <= len(names) <= CLAIMS_PER_OWNER_MAX or len(dict.fromkeys(names)) < len(names):
        return _BAD_NAMES
    if len(operation.enclosing) > ENCLOSING_MAX:
        return _BAD_ENCLOSING
    return None if all(is_valid_name(name) for name in names) else BAD_NAME


def _check_upgrade(operation: Upgrade) -> Failure | None:
    return _BAD_ENCLOSING if len(operation.enclosing) > ENCLOSING_MAX else refuse_name(operation)


def _check_timeout(operation: SetLockTimeout) -> Failure | None:
    return refuse_name(operation) if 0 <= operation.timeout_us <= TIMEOUT_MAX_US else _BAD_TIMEOUT


WATCH_PAUSE_S = 0.05
"""A watch replays events, so it loses none by a pause between its checks."""


class LockPlugin(ValidatingPlugin):
    """Serves the requests in `messages.py`.

    `detection` is one of `DETECTIONS`. The mode in effect is replicated state; a new leader
    proposes its own setting if that differs.
    """

    name = "lock"
    version = 1
    messages: Sequence[type[Message]] = MESSAGES
    refusals = ((TABLE_FULL, catalog.LOCKS),)
    checks: ClassVar[Checks] = {
        Acquire: _check_acquire,
        AcquireAll: _check_acquire_all,
        Release: refuse_name,
        Upgrade: _check_upgrade,
        Downgrade: refuse_name,
        ForceRelease: refuse_name,
        SetLockTimeout: _check_timeout,
        ReleaseTimed: refuse_name,
    }

    def __init__(self, detection: str = "both") -> None:
        super().__init__()
        self._mode = DETECTIONS.index(detection)
        self._sweep = Sweep()
        self._breaks: list[BreakDeadlock] = []
        """Deadlocks found and not proposed yet."""
        self._watchers = LongPolls(
            self._check_watch, lambda: self._table().events.revision, WATCH_PAUSE_S
        )

    def machine(self, group: GroupId) -> LockTable | None:
        return LockTable() if group == CONTROL else None

    def is_small_user(self, request: Request, operation: Any) -> bool:
        index, session = self._table().index, request.session
        held = len(index.claims.get(session, ())) + len(index.transactions.get(session, ()))
        more = len(operation.names) if type(operation) is AcquireAll else 1
        return held + more <= SESSION_ALLOWANCE

    def on_failed(self, group: GroupId, token: Any, failure: Failure) -> None:
        if self._is_batch(group, token):
            self._sweep.repeat(self.port.now())
        super().on_failed(group, token, failure)

    def on_read(self, group: GroupId, token: Any) -> None:
        query = token.operations[0]
        if len(token.operations) == 1 and type(query) is Watch and query.linger_us > 0:
            self._watchers.add(self.port, token, query, query.linger_us)
        else:
            respond = partial(self._table().query, self.port.moment(group), readable=token.readable)
            self.port.reply(token, run_queries(token.operations, respond))

    def _check_watch(self, watch: Watch) -> tuple[LockEvents, Watch | None]:
        found = self._table().query(self.port.moment(CONTROL), watch)
        assert isinstance(found, LockEvents)
        is_new = found.events or not found.complete
        return found, None if is_new else Watch(watch.prefix, found.revision)

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        super().on_leader(group, leader, term)
        if group == CONTROL:
            self._sweep.reset()
            self._breaks.clear()

    def deadline(self) -> float | None:
        watched = self._watchers.deadline(self.port.now())
        if not self._may_propose():
            return watched
        wanted = [at for at in (self._leader_deadline(), watched) if at is not None]
        return min(wanted) if wanted else None

    def _leader_deadline(self) -> float | None:
        """When this leader next needs to propose or to continue its sweep."""
        table, now = self._table(), self.port.now()
        if self._breaks or table.resolver.detection != self._mode:
            return max(self._retry_at(), now)
        wanted: list[float] = []
        if (
            table.resolver.detection != ENQUEUE
            and (swept := self._sweep.deadline(table.index, now)) is not None
        ):
            wanted.append(swept)
        for deadlines in (table.deferrals, table.index.timeouts):
            if deadlines.until and (deadline_us := deadlines.next_us()) is not None:
                # Log time can lag the clock; an early wake-up just reschedules.
                left_us = deadline_us - self.port.log_time_us(CONTROL)
                wanted.append(now + max(0, left_us) / 1e6)
        return max(self._retry_at(), min(wanted)) if wanted else None

    def on_deadline(self) -> None:
        table, now = self._table(), self.port.now()
        self._watchers.serve(self.port)
        if not self._may_propose() or now < self._retry_at():
            return
        if table.resolver.detection != ENQUEUE:
            self._breaks += self._sweep.advance(table.index, table.alive, now)
        proposals: list[Internal] = []
        for deadlines in (table.deferrals, table.index.timeouts):
            proposals += deadlines.due(self.port.log_time_us(CONTROL), OPENINGS_MAX)
        proposals += self._breaks[:BREAKS_MAX]
        del self._breaks[:BREAKS_MAX]
        if table.resolver.detection != self._mode:
            proposals.append(SetDetection(self._mode))
        self._propose(proposals)

    def flush(self) -> None:
        notes = self._table().notes
        if notes:
            if self._leads():
                for note in notes:
                    self.port.note(note)
            notes.clear()

    def shared_limits(self) -> Iterator[Use]:
        table = self._table()
        used = len(table.index.holders) + len(table.deferrals.until)
        yield catalog.LOCKS.use(used, LOCKS_MAX, table.largest_holder)

    def status(self) -> dict[str, Any]:
        table = self._table()
        return {
            "held": len(table.index.holders),
            "contended": len(table.index.waits),
            "waits": sum(map(len, table.index.waits.values())),
            "deferred": len(table.deferrals.until),
            "transactions": sum(map(len, table.index.transactions.values())),
            "deadlock_detection": DETECTIONS[table.resolver.detection],
            "deadlocks": table.resolver.deadlocks,
            "sweeps": self._sweep.count,
            "victims": [
                {"time_us": time_us, "owner": owner, "cycle": cycle}
                for time_us, owner, cycle in table.resolver.victims
            ],
        }

    def metrics_of(self, status: Mapping[str, Any]) -> Iterator[Metric]:
        texts = {
            "held": "Locks that are held.",
            "contended": "Locks that have waiters.",
            "waits": "Requests that wait for a lock.",
            "deferred": "Locks that are not granted for now, as after their holder's expiry.",
            "transactions": "Open transactions.",
            "deadlocks": "Deadlocks that were broken.",
            "sweeps": "This node's searches of all waits for deadlocks.",
        }
        return described(self.name, status, texts)

    def _table(self) -> LockTable:
        table = self.port.machine(CONTROL)
        assert isinstance(table, LockTable)
        return table


__all__ = ["DETECTIONS", "LockPlugin", "is_valid_name"]
