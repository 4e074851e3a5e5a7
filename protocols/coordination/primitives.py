"""The rules of each kind of coordination primitive."""

from __future__ import annotations

from msgspec.structs import replace

from ..errors import Code
from ..migration import rules
from ..plugin import Failure, Moment, Result
from .messages import (
    AcquirePermit,
    BarrierPassed,
    BarrierState,
    BreakBarrier,
    Campaign,
    ClearEvent,
    Elected,
    EventState,
    FailureNotification,
    Notified,
    NotifyCondition,
    PermitAcquired,
    PermitsReleased,
    ReleasePermits,
    ResetBarrier,
    SemaphoreState,
    SetEvent,
    WaitBarrier,
    WaitCondition,
    WaitEvent,
)
from .names import Names
from .store import (
    BARRIER,
    CONDITION,
    ELECTION,
    EVENT,
    SEMAPHORE,
    Key,
    Primitive,
    PrimitiveStore,
    Row,
)
from .waiters import WAITS_PER_PRIMITIVE_MAX, WOULD_BLOCK, Waiters, row_of, settings_differ

DURABLE_EVENTS_MAX = 100_000
DURABLE_EVENTS_FULL = Failure(
    Code.NO_ROOM, f"the limit of {DURABLE_EVENTS_MAX} set durable events is reached; clear some"
)

BROKEN = -1
"""The token of a wait at a barrier that broke."""

BROKEN_BARRIER = Failure(Code.BROKEN_BARRIER, "the barrier is broken; reset it to use it again")


class Semaphores:
    """A permit is free or held by one session. A bounded semaphore has a fixed total; an unbounded
    one gains a permit when a session releases one it did not hold."""

    def __init__(self, store: PrimitiveStore, names: Names, waiters: Waiters) -> None:
        self._store = store
        self._names = names
        self._waiters = waiters

    def take(self, moment: Moment, operation: AcquirePermit) -> Result:
        primitive = self._semaphore(moment, operation)
        if isinstance(primitive, Failure):
            return primitive
        key = (SEMAPHORE, primitive.name)
        if primitive.free == 0 or key in self._store.queues:
            return self._waiters.enqueue(moment, key) if operation.wait else WOULD_BLOCK
        failure = self._waiters.session_full(moment.session)
        if failure is not None:
            return failure
        self._store.primitives[key] = replace(primitive, free=primitive.free - 1)
        self._store.put(row_of(moment, key, moment.number))
        return PermitAcquired(moment.number)

    def release_permits(self, moment: Moment, operation: ReleasePermits) -> Result:
        primitive = self._semaphore(moment, operation)
        if isinstance(primitive, Failure):
            return primitive
        key = (SEMAPHORE, primitive.name)
        own = self._store.held_by(key, moment.session)
        if operation.permits is not None:
            named = dict.fromkeys(operation.permits)
            own = [row for row in own if row.number in named]
        own = own[: operation.count]
        if primitive.bounded and len(own) < operation.count:
            text = (
                f"the session has {len(own)} permits of {primitive.name!r}, not {operation.count}"
            )
            return Failure(Code.NOT_HELD, text)
        for row in own:
            self._store.remove(row)
        self._store.primitives[key] = replace(primitive, free=primitive.free + operation.count)
        self.serve(moment, key)
        return PermitsReleased()

    def _semaphore(
        self, moment: Moment, operation: AcquirePermit | ReleasePermits
    ) -> Primitive | Failure:
        name, value, bounded = operation.name, operation.value, operation.bounded
        key = (SEMAPHORE, name)
        new = Primitive(SEMAPHORE, name, size=value, bounded=bounded, free=value)
        primitive = self._names.join(moment, key, new)
        if isinstance(primitive, Failure):
            return primitive
        stored, given = (_permits(one.size, one.bounded) for one in (primitive, new))
        return primitive if stored == given else settings_differ(key, stored, given)

    def serve(self, moment: Moment, key: Key) -> None:
        """Give free permits to waiters."""
        free = self._store.primitives[key].free
        served = 0
        for row in self._waiters.next_due(key, free, lambda _: True):
            self._waiters.wake(moment, row, row.number)
            served += 1
        if served:
            self._store.primitives[key] = replace(self._store.primitives[key], free=free - served)

    def state(self, name: str) -> SemaphoreState:
        key = (SEMAPHORE, name)
        primitive = self._store.primitives.get(key)
        if primitive is None:
            return SemaphoreState(exists=False)
        held = sum(map(len, self._store.held.get(key, {}).values()))
        waiting = self._store.waiting(key)
        return SemaphoreState(
            exists=True,
            value=primitive.size,
            bounded=primitive.bounded,
            free=primitive.free,
            held=held,
            waiting=waiting,
        )


def _permits(value: int, bounded: bool) -> str:
    return f"{'bounded, ' if bounded else ''}value {value}"


class Signals:
    """Events and conditions. Both wake every wait up to an operation number."""

    def __init__(self, store: PrimitiveStore, names: Names, waiters: Waiters) -> None:
        self._store = store
        self._names = names
        self._waiters = waiters

    def set_event(self, moment: Moment, operation: SetEvent) -> Result:
        name, durable = operation.name, self._store.durable_events
        if operation.durable and name not in durable:
            prefixes, has_reserve = self._store.durable_prefixes, moment.supports(rules.RESERVES)
            if not prefixes.admits(name, len(durable), DURABLE_EVENTS_MAX, has_reserve):
                return DURABLE_EVENTS_FULL
        result = self._flag_event(moment, name, flag=True)
        if isinstance(result, Failure):
            return result
        if operation.durable:
            self._store.set_durable(name)
        elif operation.kept and name not in durable:
            self._store.kept_events.use(name)
            for forgotten in self._store.kept_events.to_forget():
                self._store.clear_event(forgotten)
        return result

    def clear_event(self, moment: Moment, operation: ClearEvent) -> Result:
        result = self._flag_event(moment, operation.name, flag=False)
        is_at_limit = isinstance(result, Failure) and result.code is Code.NO_ROOM
        if not (is_at_limit and moment.supports(rules.RESERVES)):
            return result
        # Clearing makes room, so it goes ahead without making the session a user.
        self._store.clear_event(operation.name)
        return self.event_state((EVENT, operation.name))

    def _join_event(self, moment: Moment, name: str) -> Primitive | Failure:
        new = Primitive(EVENT, name, flag=self._store.stays_set(name))
        return self._names.join(moment, (EVENT, name), new)

    def _flag_event(self, moment: Moment, name: str, flag: bool) -> Result:
        key = (EVENT, name)
        primitive = self._join_event(moment, name)
        if isinstance(primitive, Failure):
            return primitive
        if not flag:
            self._store.clear_event(name)
        elif not primitive.flag:
            self._store.primitives[key] = replace(primitive, flag=True)
            self._due(moment, key, moment.number)
        return self.event_state(key)

    def wait_event(self, moment: Moment, operation: WaitEvent) -> Result:
        key = (EVENT, operation.name)
        primitive = self._join_event(moment, operation.name)
        if isinstance(primitive, Failure):
            return primitive
        if operation.name in self._store.kept_events.names:
            self._store.kept_events.use(operation.name)
        if primitive.flag or not operation.wait:
            return self.event_state(key)
        return self._waiters.enqueue(moment, key)

    def event_state(self, key: Key) -> EventState:
        primitive = self._store.primitives.get(key)
        is_set = self._store.stays_set(key[1]) if primitive is None else primitive.flag
        return EventState(is_set, self._store.waiting(key))

    def wait_condition(self, moment: Moment, operation: WaitCondition) -> Result:
        key = (CONDITION, operation.name)
        primitive = self._names.join(moment, key, Primitive(CONDITION, operation.name))
        return primitive if isinstance(primitive, Failure) else self._waiters.enqueue(moment, key)

    def notify(self, moment: Moment, operation: NotifyCondition) -> Result:
        return Notified(self.wake_more(moment, (CONDITION, operation.name), operation.count))

    def wake_more(self, moment: Moment, key: Key, count: int) -> int:
        """Wake `count` (0: all) of the waits that are not already due."""
        due = self._store.primitives[key].due if key in self._store.queues else 0
        waiting = [number for number in self._store.queues.get(key, ()) if number > due]
        woken = waiting[:count] if count else waiting
        if woken:
            self._due(moment, key, woken[-1])
        return len(woken)

    def _due(self, moment: Moment, key: Key, due: int) -> None:
        """Mark the waits numbered up to `due` for waking, and wake the first `STEP`."""
        primitive = replace(self._store.primitives[key], due=due, token=moment.number)
        self._store.primitives[key] = primitive
        self.serve(moment, key)

    def serve(self, moment: Moment, key: Key) -> None:
        primitive = self._store.primitives[key]
        for row in self._waiters.next_due(
            key, WAITS_PER_PRIMITIVE_MAX, lambda row: row.number <= primitive.due
        ):
            self._waiters.wake(moment, row, primitive.token)


class Barriers:
    """The last party to arrive wakes the others. A broken barrier fails waits until reset."""

    def __init__(self, store: PrimitiveStore, names: Names, waiters: Waiters) -> None:
        self._store = store
        self._names = names
        self._waiters = waiters

    def wait(self, moment: Moment, operation: WaitBarrier) -> Result:
        primitive = self._barrier(moment, operation.name, operation.parties)
        if isinstance(primitive, Failure):
            return primitive
        key = (BARRIER, primitive.name)
        if primitive.flag:
            return BROKEN_BARRIER
        queue = self._store.queues.get(key, {})
        if len(queue) + 1 < primitive.size:
            return self._waiters.enqueue(moment, key)
        if any(row.session not in self._waiters.alive for row in queue.values()):
            self.fail_all(moment, key, broken=True)  # the session's cleanup would break it
            return BROKEN_BARRIER
        for index, row in enumerate(list(queue.values())):
            self._waiters.wake(moment, row, index + 1)
        return BarrierPassed(primitive.size - 1)

    def abort(self, moment: Moment, operation: BreakBarrier) -> Result:
        key = (BARRIER, operation.name)
        if operation.wait and operation.wait not in self._store.queues.get(key, ()):
            return self.state(key)  # the current waits belong to a later round
        return self._end_round(moment, operation.name, operation.parties, broken=True)

    def reset(self, moment: Moment, operation: ResetBarrier) -> Result:
        return self._end_round(moment, operation.name, operation.parties, broken=False)

    def _end_round(self, moment: Moment, name: str, parties: int, *, broken: bool) -> Result:
        primitive = self._barrier(moment, name, parties)
        if isinstance(primitive, Failure):
            return primitive
        key = (BARRIER, name)
        self.fail_all(moment, key, broken=broken)
        return self.state(key)

    def fail_all(self, moment: Moment, key: Key, *, broken: bool) -> None:
        self._store.primitives[key] = replace(self._store.primitives[key], flag=broken)
        for row in list(self._store.queues.get(key, {}).values()):
            self._store.put(replace(row, token=BROKEN))
            moment.notify(row.client, FailureNotification(row.session, row.number, BROKEN_BARRIER))

    def _barrier(self, moment: Moment, name: str, parties: int) -> Primitive | Failure:
        key = (BARRIER, name)
        primitive = self._names.join(moment, key, Primitive(BARRIER, name, size=parties))
        if isinstance(primitive, Failure) or primitive.size == parties:
            return primitive
        return settings_differ(key, f"{primitive.size} parties", f"{parties} parties")

    def state(self, key: Key) -> BarrierState:
        primitive = self._store.primitives.get(key)
        if primitive is None:
            return BarrierState(parties=0, waiting=0, broken=False)
        return BarrierState(primitive.size, self._store.waiting(key), primitive.flag)


class Elections:
    """Candidates lead one at a time, in arrival order, under increasing tokens."""

    def __init__(self, store: PrimitiveStore, names: Names, waiters: Waiters) -> None:
        self._store = store
        self._names = names
        self._waiters = waiters

    def campaign(self, moment: Moment, operation: Campaign) -> Result:
        key = (ELECTION, operation.name)
        contested = key in self._store.held or key in self._store.queues
        if contested and not operation.wait:
            return WOULD_BLOCK
        primitive = self._names.join(moment, key, Primitive(ELECTION, operation.name))
        if isinstance(primitive, Failure):
            return primitive
        if contested:
            return self._waiters.enqueue(moment, key, operation.value)
        failure = self._waiters.session_full(moment.session)
        if failure is not None:
            return failure
        self._store.put(row_of(moment, key, moment.number, operation.value))
        return Elected(moment.number, moment.number)

    def leader(self, key: Key) -> Row | None:
        for of_session in self._store.held.get(key, {}).values():
            return next(iter(of_session.values()))
        return None

    def serve(self, moment: Moment, key: Key) -> None:
        if key not in self._store.held:
            for row in self._waiters.next_due(key, 1, lambda _: True):
                self._waiters.wake(moment, row, moment.number)
