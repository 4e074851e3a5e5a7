"""Registers sessions as users of named primitives, within the limits on names.

A use keeps a primitive alive, so that a child process can set an event and exit before its parent
looks. Uses are therefore kept until a limit is reached. The least recently used ones that hold
nothing are then forgotten to make room.
"""

from __future__ import annotations

from itertools import islice

from ..errors import Code
from ..limits.names import limit_for_session
from ..migration import rules
from ..plugin import Failure, Moment, Result, SessionId
from .store import EVENT, SEMAPHORE, Key, Primitive, PrimitiveStore

PRIMITIVES_MAX = 100_000
PRIMITIVES_PER_SESSION_MAX = 10_000

FORGET_STEP = 1_000
"""Uses forgotten at once, which spreads the cost of finding them."""

_NO_SESSION = Failure(Code.MALFORMED, "only a session waits or holds; open one first")
_TOO_MANY_USED = Failure(
    Code.NO_ROOM,
    f"the session uses {PRIMITIVES_PER_SESSION_MAX} names until it ends; use another client",
)
PRIMITIVES_FULL = Failure(Code.NO_ROOM, f"{PRIMITIVES_MAX} names are in use; retry later")

_EXPECTED_FAILURES = (Code.WOULD_BLOCK, Code.BROKEN_BARRIER)
"""These failures report a primitive's state. The operation was not refused, so it is a use."""


class Names:
    """An operation calls `join` at most once, and the table then calls `finish`."""

    def __init__(self, store: PrimitiveStore) -> None:
        self._store = store
        self._joined: Key | None = None
        self._to_forget: list[tuple[SessionId, Key]] = []

    def join(self, moment: Moment, key: Key, new: Primitive) -> Primitive | Failure:
        """Return the primitive, creating it from `new` if needed, and register the session."""
        session = moment.session
        forgets = moment.supports(rules.FORGOTTEN_PRIMITIVES)
        if session == 0:
            return _NO_SESSION
        primitive = self._store.primitives.get(key)
        uses = self._store.uses.get(session, {})
        if key in uses:
            assert primitive is not None
            if forgets:
                uses[key] = uses.pop(key)
            return primitive
        to_forget: list[tuple[SessionId, Key]] = []
        if len(uses) >= PRIMITIVES_PER_SESSION_MAX:
            to_forget = self._idle_uses(session) if forgets else []
            if not to_forget:
                return _TOO_MANY_USED
        if primitive is None:
            if len(self._store.primitives) >= PRIMITIVES_MAX:
                idle = self._idle_primitives() if forgets else []
                has_reserve = moment.supports(rules.RESERVES)
                most = limit_for_session(len(uses) + 1, PRIMITIVES_MAX, has_reserve)
                if not idle and len(self._store.primitives) >= most:
                    return PRIMITIVES_FULL
                to_forget += idle
            primitive = new
        elif (primitive.size, primitive.bounded) != (new.size, new.bounded):
            return primitive  # a session with different settings does not become a user
        self._store.use(session, primitive)
        if forgets:
            self._joined, self._to_forget = key, to_forget
        return primitive

    def finish(self, moment: Moment, result: Result) -> None:
        """Undo the join of a refused operation, or else make the room that it needed."""
        key, self._joined = self._joined, None
        if key is None:
            return
        to_forget, self._to_forget = self._to_forget, []
        if isinstance(result, Failure) and result.code not in _EXPECTED_FAILURES:
            to_forget = [(moment.session, key)]
        for session, key in dict.fromkeys(to_forget):
            self._store.leave(session, key)

    def _idle_uses(self, session: SessionId) -> list[tuple[SessionId, Key]]:
        uses = self._store.uses[session]
        idle = (key for key, rows in uses.items() if not rows and self._is_initial_state(key))
        return [(session, key) for key in islice(idle, FORGET_STEP)]

    def _idle_primitives(self) -> list[tuple[SessionId, Key]]:
        """Return all uses of some idle primitives. Each call examines the next `FORGET_STEP`."""
        store = self._store
        found: list[tuple[SessionId, Key]] = []
        for key in list(islice(store.primitives, FORGET_STEP)):
            store.primitives[key] = store.primitives.pop(key)
            users = store.users[key]
            if self._is_initial_state(key) and not any(store.uses[user][key] for user in users):
                found += [(user, key) for user in users]
                if len(found) >= FORGET_STEP:
                    break
        return found

    def _is_initial_state(self, key: Key) -> bool:
        """Whether deleting the primitive, once nobody waits or holds, loses only its settings."""
        primitive = self._store.primitives[key]
        if primitive.kind == SEMAPHORE:
            held = sum(map(len, self._store.held.get(key, {}).values()))
            return primitive.free + held == primitive.size
        stays_set = primitive.kind == EVENT and self._store.stays_set(primitive.name)
        return stays_set or not primitive.flag
