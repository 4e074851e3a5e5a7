"""The state machine for semaphores, events, barriers, conditions, elections and fences.

Waits are served in FIFO order. When a session ends, its permits, leaderships and waits are
released, and any barrier it waited at breaks. Until that cleanup, its waits are not overtaken. A
primitive is deleted with its last user (see `names.py`); a condition or election with its last wait
or leader; a fence on request. A durable or kept event's flag outlives its primitive.

One command wakes at most `STEP` waits, and the leader proposes `ResumeWaking` for the rest. Failure
texts returned by `apply` are replicated state and must not be reworded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from ..errors import Code
from ..limits import catalog
from ..limits.catalog import Use
from ..migration import rules
from ..plugin import Failure, Moment, Result, SessionId
from ..replica.replica import Replica
from ..session.machine import SessionTable
from .messages import (
    AcquirePermit,
    BreakBarrier,
    Campaign,
    CheckFence,
    ClearEvent,
    ConditionState,
    DeleteFence,
    DeleteFences,
    Elected,
    ElectionState,
    FencePassed,
    FencesDeleted,
    InspectBarrier,
    InspectCondition,
    InspectElection,
    InspectEvent,
    InspectSemaphore,
    Leave,
    Left,
    NotifyCondition,
    ReleasePermits,
    ResetBarrier,
    Resign,
    ResumeWaking,
    SetEvent,
    WaitBarrier,
    WaitCondition,
    WaitEvent,
    Waiting,
)
from .names import PRIMITIVES_MAX, Names
from .primitives import (
    BROKEN,
    BROKEN_BARRIER,
    DURABLE_EVENTS_MAX,
    Barriers,
    Elections,
    Semaphores,
    Signals,
)
from .store import (
    BARRIER,
    CONDITION,
    ELECTION,
    EVENT,
    SEMAPHORE,
    Key,
    PrimitiveStore,
    Row,
    chunks_of,
)
from .waiters import Waiters

FENCES_MAX = 100_000
DELETE_STEP = 1_000

FENCES_FULL = Failure(Code.NO_ROOM, f"there are {FENCES_MAX} fences, and none is ever forgotten")
_NOT_LEADING = Failure(Code.NOT_HELD, "this session does not lead (any more)")
_LEFT = Left()


class CoordinationTable:
    """Routes operations to each kind of primitive and cleans up after sessions."""

    def __init__(self) -> None:
        self.store = PrimitiveStore()
        self._names = Names(self.store)
        self._waiters = Waiters(self.store)
        self.semaphores = Semaphores(self.store, self._names, self._waiters)
        self.signals = Signals(self.store, self._names, self._waiters)
        self.barriers = Barriers(self.store, self._names, self._waiters)
        self.elections = Elections(self.store, self._names, self._waiters)
        self._apply: dict[type[Any], Callable[[Moment, Any], Result]] = {
            AcquirePermit: self.semaphores.take,
            ReleasePermits: self.semaphores.release_permits,
            SetEvent: self.signals.set_event,
            ClearEvent: self.signals.clear_event,
            WaitEvent: self.signals.wait_event,
            WaitBarrier: self.barriers.wait,
            BreakBarrier: self.barriers.abort,
            ResetBarrier: self.barriers.reset,
            WaitCondition: self.signals.wait_condition,
            NotifyCondition: self.signals.notify,
            Campaign: self.elections.campaign,
            Resign: self._resign,
            CheckFence: self._check_fence,
            DeleteFence: self._delete_fence,
            DeleteFences: self._delete_fences,
            Leave: self._leave,
            ResumeWaking: self._resume,
        }

    def attach(self, replica: Replica) -> None:
        sessions = replica.machines["session"]
        assert isinstance(sessions, SessionTable)
        self._sessions = sessions
        self._waiters.alive = sessions.sessions

    def may_unload(self) -> bool:
        return True

    def release(self) -> list[Any]:
        return [*self.store.release(), self._apply]

    def apply(self, moment: Moment, operation: Any) -> Result:
        result = self._apply[type(operation)](moment, operation)
        self._names.finish(moment, result)
        return result

    def query(self, moment: Moment, query: Any) -> Result:
        kind = type(query)
        if kind is InspectSemaphore:
            return self.semaphores.state(query.name)
        if kind is InspectEvent:
            return self.signals.event_state((EVENT, query.name))
        if kind is InspectBarrier:
            return self.barriers.state((BARRIER, query.name))
        if kind is InspectCondition:
            return ConditionState(self.store.waiting((CONDITION, query.name)))
        if kind is InspectElection:
            return self.election_state(query.name)
        return Failure(Code.MALFORMED, "send this query in a frame of its own")

    def claimed_names(self, session: SessionId) -> list[str]:
        """What a session holds or waits for, apart from events: their waiters affect nobody."""
        return [row.name for row in self.store.rows.get(session, {}).values() if row.kind != EVENT]

    def end_session(self, moment: Moment, session: SessionId, limit: int) -> int:
        store = self.store
        numbers = list(islice(store.rows.get(session, {}), limit))
        notified: dict[Key, int] = {}
        for number in numbers:
            # Read the row now: removing an earlier one may have broken its barrier.
            row = store.rows[session][number]
            if store.is_notified(row):
                notified[CONDITION, row.name] = notified.get((CONDITION, row.name), 0) + 1
            self._remove(moment, row)
            if row.kind == BARRIER and not row.token:
                self.barriers.fail_all(moment, (BARRIER, row.name), broken=True)
        for key, count in notified.items():
            self.signals.wake_more(moment, key, count)
        keys = list(islice(store.uses.get(session, {}), limit - len(numbers)))
        for key in keys:
            store.leave(session, key)
        return len(numbers) + len(keys)

    def cancel(self, moment: Moment, result: Result) -> Failure | None:
        number = getattr(result, "wait", getattr(result, "permit", 0))
        if type(result) is Elected:
            number = result.leadership
        row = self.store.rows.get(moment.session, {}).get(number)
        if row is not None:
            self._withdraw(moment, row, outcome_unseen=True)
        return None

    def wait_state(self, moment: Moment, session: SessionId, number: int) -> Result | None:
        row = self.store.rows.get(session, {}).get(abs(number))
        if row is None:
            return None
        if row.token == BROKEN:
            return BROKEN_BARRIER
        return Elected(number, row.token) if row.token else Waiting(number)

    def snapshot(self) -> Iterable[bytes]:
        """Capture the state now and encode it lazily."""
        return chunks_of(self.store.parts())

    def restore(self, chunk: bytes) -> None:
        self.store.restore(chunk)

    def restored(self) -> None:
        self.store.finish_restore()

    def size(self) -> int:
        """Records in the state."""
        store = self.store
        rows = sum(map(len, store.rows.values())) + sum(map(len, store.uses.values()))
        fences = len(store.fences.tokens) + len(store.fences.deleted) + len(store.fences.floors)
        events = len(store.durable_events) + len(store.kept_events.names)
        return len(store.primitives) + rows + fences + events

    def uses(self) -> Iterator[Use]:
        store, fences = self.store, self.store.fences
        yield catalog.FENCES.use(len(fences.tokens), FENCES_MAX, fences.prefixes.largest)
        yield catalog.DURABLE_EVENTS.use(
            len(store.durable_events), DURABLE_EVENTS_MAX, store.durable_prefixes.largest
        )
        yield catalog.PRIMITIVES.use(
            len(store.primitives), PRIMITIVES_MAX, lambda: self._sessions.largest_holder(store.uses)
        )

    def election_state(self, name: str) -> ElectionState:
        waiting = self.store.waiting((ELECTION, name))
        row = self.elections.leader((ELECTION, name))
        if row is None:
            return ElectionState(client="", session=0, value=b"", token=0, waiting=waiting)
        client = self._sessions.name_of(row.session)
        return ElectionState(client, row.session, row.value, row.token, waiting)

    def _resign(self, moment: Moment, operation: Resign) -> Result:
        row = self.elections.leader((ELECTION, operation.name))
        if row is None or (row.session, row.number) != (moment.session, operation.leadership):
            return _NOT_LEADING
        self._remove(moment, row)
        return _LEFT

    def _check_fence(self, moment: Moment, operation: CheckFence) -> Result:
        name, token = operation.name, operation.token
        fences, has_reserve = self.store.fences, moment.supports(rules.RESERVES)
        if token < (highest := fences.highest(name)):
            text = f"the fence {name!r} has seen token {highest}; {token} is of an earlier holder"
            return Failure(Code.STALE_TOKEN, text, (str(highest),))
        is_new = name not in fences.tokens
        if is_new and not fences.prefixes.admits(name, len(fences.tokens), FENCES_MAX, has_reserve):
            return FENCES_FULL
        fences.record(name, token)
        return FencePassed()

    def _delete_fence(self, moment: Moment, operation: DeleteFence) -> Result:
        return FencesDeleted(int(self.store.fences.delete(operation.name)))

    def _delete_fences(self, moment: Moment, operation: DeleteFences) -> Result:
        fences = self.store.fences
        matching = (name for name in fences.tokens if name.startswith(operation.name))
        count = sum(map(fences.delete, list(islice(matching, DELETE_STEP))))
        return FencesDeleted(count, more=count == DELETE_STEP)

    def _leave(self, moment: Moment, operation: Leave) -> Result:
        row = self.store.rows.get(moment.session, {}).get(operation.wait)
        if row is not None:
            self._withdraw(moment, row, operation.outcome_unseen)
        return _LEFT

    def _withdraw(self, moment: Moment, row: Row, outcome_unseen: bool) -> None:
        """Remove a row, passing on a notification that its client never saw."""
        notified = outcome_unseen and self.store.is_notified(row)
        self._remove(moment, row)
        if notified:
            self.signals.wake_more(moment, (CONDITION, row.name), 1)

    def _remove(self, moment: Moment, row: Row) -> None:
        """Remove a row and serve the waits behind it."""
        key = (row.kind, row.name)
        self.store.remove(row)
        if row.kind == SEMAPHORE and row.token:
            primitive = self.store.primitives[key]
            self.store.primitives[key] = replace(primitive, free=primitive.free + 1)
        self._serve(moment, key)

    def _serve(self, moment: Moment, key: Key) -> None:
        if key not in self.store.primitives:
            return  # deleted with its last user
        if key[0] == SEMAPHORE:
            self.semaphores.serve(moment, key)
        elif key[0] == ELECTION:
            self.elections.serve(moment, key)
        elif key[0] in (EVENT, CONDITION):
            self.signals.serve(moment, key)

    def _resume(self, moment: Moment, operation: ResumeWaking) -> Result:
        key = (operation.kind, operation.name)
        self.store.pending.pop(key, None)  # not replicated, so it must not affect the outcome
        self._serve(moment, key)
        return _LEFT

    def check(self) -> None:
        """Assert the invariants."""
        store = self.store
        alive, ending = self._sessions.sessions, self._sessions.ending
        fresh = PrimitiveStore()
        for chunk in self.snapshot():
            fresh.restore(chunk)
        fresh.finish_restore()
        for name in ("primitives", "rows", "uses", "users", "queues", "held"):
            assert getattr(self.store, name) == getattr(fresh, name), name
        assert list(map(list, store.parts())) == list(map(list, fresh.parts()))
        assert store.fences.prefixes.counts == fresh.fences.prefixes.counts
        assert store.durable_prefixes.counts == fresh.durable_prefixes.counts
        assert store.durable_events == fresh.durable_events
        for name in (*store.durable_events, *store.kept_events.names):
            assert self.signals.event_state((EVENT, name)).is_set
        assert all(list(queue) == sorted(queue) for queue in store.queues.values())
        for session in (*store.uses, *store.rows):
            assert session in alive or session in ending
        for rows in store.rows.values():
            for row in rows.values():
                assert row.session in store.users[row.kind, row.name], "row of a non-user"
        for key, primitive in store.primitives.items():
            assert store.users[key], f"{key}: in use by nobody"
            held = sum(map(len, store.held.get(key, {}).values()))
            if key[0] == SEMAPHORE:
                assert primitive.free >= 0
                assert not primitive.bounded or primitive.free + held == primitive.size
            if key[0] == BARRIER:
                assert store.waiting(key) < primitive.size and not (
                    primitive.flag and key in store.queues
                )
            if key[0] == ELECTION:
                assert held <= 1
            queue = store.queues.get(key)
            if queue and key not in store.pending:
                first = next(iter(queue.values()))
                free = primitive.free > 0 or (key[0] == ELECTION and not held)
                assert first.session not in alive or not (free or first.number <= primitive.due)
