"""Holds back an owner's lock requests until its pending cancellations are confirmed.

Otherwise a later request could rely on a grant that an in-flight `Cancel` is about to remove. The
same applies to upgrades and downgrades of one grant.
"""

from __future__ import annotations

from ....protocols.lock.messages import Abort, BeginTransaction
from ..operations import owner_or_grant
from ..records import Call


def _subject(call: Call) -> int:
    """Return the owner or grant that a call concerns, or 0.

    A deadlock victim restarts under its old id. The restart must wait for the previous attempt's
    `Abort`, which would otherwise end the new attempt.
    """
    operation = call.operation
    if type(operation) is BeginTransaction:
        return operation.first
    return operation.owner if type(operation) is Abort else owner_or_grant(operation)


class PendingCancellations:
    """Calls being undone and the calls deferred behind them, by owner or grant."""

    def __init__(self) -> None:
        self._undoing: dict[int, list[Call]] = {}
        self._deferred: dict[int, list[Call]] = {}

    def __len__(self) -> int:
        """Return the number of deferred calls."""
        return sum(map(len, self._deferred.values()))

    def begin(self, call: Call) -> None:
        """Record that `call` is being undone."""
        number = _subject(call)
        if number:
            self._undoing.setdefault(number, []).append(call)

    def defer(self, call: Call) -> bool:
        """Keep `call` and return True if its owner or grant has a pending cancellation."""
        number = _subject(call) if self._undoing else 0
        if number not in self._undoing or type(call.operation) is Abort:
            return False
        self._deferred.setdefault(number, []).append(call)
        return True

    def blocks(self, call: Call) -> bool:
        """Return whether the owner or grant of `call` has a pending cancellation."""
        return _subject(call) in self._undoing

    def end(self, call: Call) -> list[Call]:
        """Record that `call` is undone. Return the deferred calls that may now be sent."""
        number = _subject(call)
        undoing = self._undoing.get(number, [])
        if call in undoing:
            undoing.remove(call)
        if undoing:
            return []
        self._undoing.pop(number, None)
        return self._deferred.pop(number, [])

    def deferred(self) -> list[Call]:
        return [call for calls in self._deferred.values() for call in calls]

    def clear(self) -> list[Call]:
        """Forget all pending cancellations and return the deferred calls."""
        deferred = self.deferred()
        self._undoing.clear()
        self._deferred.clear()
        return deferred
