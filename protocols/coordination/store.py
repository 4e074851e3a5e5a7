"""Stores coordination primitives, the sessions that use them, and their waits and holders.

`primitives`, `rows`, `uses`, `fences`, `durable_events` and `kept_events` are replicated state. The
indexes are derived, and have the same order on every replica.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias

import msgspec

from ..limits.names import Prefixes
from ..plugin import ClientId, SessionId
from ..replica.snapshot import SharedNumbers, copy_items, cut
from .fences import Fences
from .kept_events import KeptEvents

SEMAPHORE, EVENT, BARRIER, CONDITION, ELECTION = range(5)
"""Kinds of primitive. Each has its own namespace."""

KINDS = ("semaphore", "event", "barrier", "condition", "election")

(
    _PRIMITIVES, _USES, _ROWS, _FENCES, _DURABLE_EVENTS, _DELETED_FENCES, _FLOORS, _KEPT_EVENTS,
) = range(8)  # fmt: skip
"""The parts of a snapshot, in order."""

Key: TypeAlias = tuple[int, str]
"""Kind and name."""


class Primitive(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A named primitive. The field order is part of the snapshot format.

    - `size`: a semaphore's initial permits or a barrier's parties.
    - `free`: available permits.
    - `flag`: the event is set, or the barrier is broken.
    - `due`: event or condition waits up to this number are to be woken with `token`.
    """

    kind: int
    name: str
    size: int = 0
    bounded: bool = False
    free: int = 0
    flag: bool = False
    due: int = 0
    token: int = 0


class Row(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A wait while `token` is 0. Otherwise a permit, a leadership, or a woken or broken (-1) wait
    that its client has not acknowledged."""

    number: int
    session: SessionId
    client: ClientId
    kind: int
    name: str
    token: int = 0
    value: bytes = b""


class PrimitiveStore:
    """Keeps the state and its indexes consistent."""

    def __init__(self) -> None:
        self.leader_changes = 0
        """Counts the changes of leaders since this node started."""
        self.primitives: dict[Key, Primitive] = {}
        self.rows: dict[SessionId, dict[int, Row]] = {}
        """By session, in order of number."""
        self.uses: dict[SessionId, dict[Key, int]] = {}
        """By session: the primitives it uses, with its number of rows in each."""
        self.fences = Fences()
        self.durable_events: dict[str, None] = {}
        """Events that stay set without a user."""
        self.durable_prefixes = Prefixes()
        self.kept_events = KeptEvents()
        self.users: dict[Key, dict[SessionId, None]] = {}
        self.queues: dict[Key, dict[int, Row]] = {}
        """Waits in arrival order."""
        self.held: dict[Key, dict[SessionId, dict[int, Row]]] = {}
        """Permits and leaderships."""
        self.pending: dict[Key, None] = {}
        """Primitives with more due waits than one command could wake. Not replicated: a restored
        replica may list more."""
        self._restored_keys: dict[Key, Key] = {}
        """Lets all records of a primitive share one name, as they did before the snapshot."""

    def release(self) -> list[Any]:
        return [
            self.primitives, self.rows, self.uses, self.users, self.queues, self.held, self.pending,
            self.fences.tokens, self.durable_events, self.kept_events.names, self._restored_keys,
        ]  # fmt: skip

    def stays_set(self, event: str) -> bool:
        """Whether an event is set even without a user."""
        return event in self.durable_events or event in self.kept_events.names

    def set_durable(self, event: str) -> None:
        self.kept_events.discard(event)
        if event not in self.durable_events:
            self.durable_events[event] = None
            self.durable_prefixes.add(event)

    def clear_event(self, event: str) -> None:
        primitive = self.primitives.get((EVENT, event))
        if primitive is not None:
            self.primitives[EVENT, event] = msgspec.structs.replace(primitive, flag=False)
        self.kept_events.discard(event)
        if event in self.durable_events:
            del self.durable_events[event]
            self.durable_prefixes.remove(event)

    def waiting(self, key: Key) -> int:
        return len(self.queues.get(key, ()))

    def put(self, row: Row) -> None:
        """Add a row, or replace the one with the same number."""
        key = (row.kind, row.name)
        rows = self.rows.setdefault(row.session, {})
        if row.number in rows:
            self._unlink(rows[row.number])
        else:
            self.uses[row.session][key] += 1
        rows[row.number] = row
        self._link(key, row)

    def remove(self, row: Row) -> None:
        self._unlink(row)
        rows = self.rows[row.session]
        del rows[row.number]
        if not rows:
            del self.rows[row.session]
        key, uses = (row.kind, row.name), self.uses[row.session]
        uses[key] -= 1
        if not uses[key] and row.kind in (CONDITION, ELECTION):
            self.leave(row.session, key)  # these kinds have no state besides their rows

    def use(self, session: SessionId, primitive: Primitive) -> None:
        """Store the primitive and register the session as a user."""
        key = (primitive.kind, primitive.name)
        self.primitives[key] = primitive
        self.uses.setdefault(session, {})[key] = 0
        self.users.setdefault(key, {})[session] = None

    def leave(self, session: SessionId, key: Key) -> None:
        """Unregister a session that has no rows left here. The last user deletes the primitive."""
        uses, users = self.uses[session], self.users[key]
        del uses[key], users[session]
        if not uses:
            del self.uses[session]
        if not users:
            del self.users[key], self.primitives[key]
            self.pending.pop(key, None)

    def held_by(self, key: Key, session: SessionId) -> list[Row]:
        """Permits or leaderships of a session, oldest first."""
        return list(self.held.get(key, {}).get(session, {}).values())

    def is_notified(self, row: Row) -> bool:
        """Whether this is a condition wait that was woken or is due to be."""
        if row.kind != CONDITION:
            return False
        return row.token > 0 or row.number <= self.primitives[CONDITION, row.name].due

    def _link(self, key: Key, row: Row) -> None:
        if row.token == 0:
            self.queues.setdefault(key, {})[row.number] = row
        elif row.kind in (SEMAPHORE, ELECTION):
            if row.kind == ELECTION:
                self.leader_changes += 1
            of_session = self.held.setdefault(key, {}).setdefault(row.session, {})
            late = bool(of_session) and next(reversed(of_session)) > row.number
            of_session[row.number] = row
            if late:
                self.held[key][row.session] = dict(sorted(of_session.items()))

    def _unlink(self, row: Row) -> None:
        key = (row.kind, row.name)
        if row.token == 0:
            queue = self.queues[key]
            del queue[row.number]
            if not queue:
                del self.queues[key]
        elif row.kind in (SEMAPHORE, ELECTION):
            if row.kind == ELECTION:
                self.leader_changes += 1
            held = self.held[key]
            del held[row.session][row.number]
            if not held[row.session]:
                del held[row.session]
            if not held:
                del self.held[key]

    # Snapshots

    def parts(self) -> list[Iterable[object]]:
        """A shallow copy of the state: primitives, uses, rows and so on."""
        uses = [(session, list(keys)) for session, keys in self.uses.items()]
        return [
            list(self.primitives.values()),
            ((session, *key) for session, keys in uses for key in keys),
            [row for rows in self.rows.values() for row in rows.values()],
            copy_items(self.fences.tokens),
            copy_items(self.durable_events),
            copy_items(self.fences.deleted),
            copy_items(self.fences.floors),
            list(self.kept_events.names),
        ]

    def restore(self, chunk: bytes) -> None:
        """Load the next snapshot chunk."""
        part, rows = msgspec.msgpack.decode(chunk)
        numbers = SharedNumbers()
        for row in rows:
            if part == _PRIMITIVES:
                primitive = Primitive(*row)
                key = (primitive.kind, primitive.name)
                self.primitives[key] = primitive
                self._restored_keys[key] = key
            elif part == _USES:
                session, kind, name = row
                self.uses.setdefault(session, {})[self._shared_key(kind, name)] = 0
            elif part == _ROWS:
                self._restore_row(Row(*row), numbers)
            elif part == _FENCES:
                self.fences.record(*row)
            elif part == _DELETED_FENCES:
                self.fences.deleted[row[0]] = row[1]
            elif part == _FLOORS:
                self.fences.floors[row[0]] = row[1]
            elif part == _KEPT_EVENTS:
                self.kept_events.use(self._shared_name(EVENT, row))
            else:
                self.set_durable(self._shared_name(EVENT, row[0]))

    def _restore_row(self, row: Row, numbers: SharedNumbers) -> None:
        row = msgspec.structs.replace(
            row,
            number=numbers[row.number],
            session=numbers[row.session],
            client=numbers[row.client],
            name=self._shared_name(row.kind, row.name),
            token=numbers[row.token],
        )
        self.rows.setdefault(row.session, {})[row.number] = row

    def _shared_key(self, kind: int, name: str) -> Key:
        return self._restored_keys.get((kind, name), (kind, name))

    def _shared_name(self, kind: int, name: str) -> str:
        return self._shared_key(kind, name)[1]

    def finish_restore(self) -> None:
        """Build the indexes after the last chunk."""
        self._restored_keys = {}
        for session, keys in self.uses.items():
            for key in keys:
                self.users.setdefault(key, {})[session] = None
        everything = [row for rows in self.rows.values() for row in rows.values()]
        for row in sorted(everything, key=lambda row: row.number):
            self.uses[row.session][row.kind, row.name] += 1
            self._link((row.kind, row.name), row)
        for key, primitive in self.primitives.items():
            queue = self.queues.get(key)
            if queue and (primitive.free or next(iter(queue)) <= primitive.due):
                self.pending[key] = None


def chunks_of(parts: list[Iterable[object]]) -> Iterable[bytes]:
    """Encode the state. A restored store encodes to identical chunks."""
    for part, rows in enumerate(parts):
        for taken in cut(rows):
            yield msgspec.msgpack.encode((part, taken))
