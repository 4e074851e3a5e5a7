"""Limits, FIFO waiting and wake-ups, common to all coordination primitives."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from ..errors import Code
from ..plugin import Failure, Moment, Result, SessionId
from .messages import Waiting, WakeNotification
from .store import KINDS, Key, PrimitiveStore, Row

WAITS_PER_PRIMITIVE_MAX = 10_000

ROWS_PER_SESSION_MAX = 100_000
"""Waits, permits and leaderships of one session."""

STEP = 1_000
"""Waits served by one command."""

WOULD_BLOCK = Failure(Code.WOULD_BLOCK, "it is not to be had at once")
_SESSION_FULL = Failure(
    Code.NO_ROOM, f"the session waits for or holds {ROWS_PER_SESSION_MAX} things; let some go"
)
_QUEUE_FULL = Failure(Code.NO_ROOM, f"{WAITS_PER_PRIMITIVE_MAX} wait here already; retry later")


class Waiters:
    """Queues sessions' waits and wakes them."""

    def __init__(self, store: PrimitiveStore) -> None:
        self._store = store
        self.alive: Mapping[SessionId, object] = {}
        """A view of the live sessions."""

    def session_full(self, session: SessionId) -> Failure | None:
        return (
            _SESSION_FULL
            if len(self._store.rows.get(session, ())) >= ROWS_PER_SESSION_MAX
            else None
        )

    def enqueue(self, moment: Moment, key: Key, value: bytes = b"") -> Result:
        if self._store.waiting(key) >= WAITS_PER_PRIMITIVE_MAX:
            return _QUEUE_FULL
        failure = self.session_full(moment.session)
        if failure is not None:
            return failure
        self._store.put(row_of(moment, key, token=0, value=value))
        return Waiting(moment.number)

    def next_due(self, key: Key, count: int, due: Callable[[Row], bool]) -> list[Row]:
        """Return the leading waits that are due and alive: at most `count` and `STEP`."""
        alive = self.alive
        found: list[Row] = []
        for row in self._store.queues.get(key, {}).values():
            if len(found) >= count or not due(row) or row.session not in alive:
                break
            if len(found) >= STEP:
                self._store.pending[key] = None
                break
            found.append(row)
        return found

    def wake(self, moment: Moment, row: Row, token: int) -> None:
        self._store.put(replace(row, token=token))
        moment.notify(row.client, WakeNotification(row.session, row.number, token))


def row_of(moment: Moment, key: Key, token: int, value: bytes = b"") -> Row:
    return Row(moment.number, moment.session, moment.client, *key, token, value)


def settings_differ(key: Key, stored: str, given: str) -> Failure:
    text = f"the {KINDS[key[0]]} {key[1]!r} was made with {stored}, not with {given}"
    return Failure(Code.SETTINGS_DIFFER, text, (stored, given))
