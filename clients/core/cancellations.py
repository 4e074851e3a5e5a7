"""Requests that were given up and are not surely undone, and what must not overtake their undoing.

The law: of an owner, or of a grant to be converted, nothing is asked while it is unsure what it
has: what comes next could count on a grant that a `Cancel` still under way takes away.
"""

from __future__ import annotations

from ...protocols.lock.messages import Abort, BeginTransaction
from .records import Call
from .waits import concerned


def _subject(call: Call) -> int:
    """The owner or grant that it is about. A victim's id may live again: not before the `Abort` of
    its last life is confirmed, or that would end the next one."""
    operation = call.operation
    if type(operation) is BeginTransaction:
        return operation.first
    return operation.owner if type(operation) is Abort else concerned(operation)


class Doubts:
    """By owner or grant: the calls under undoing, and those held back until they are undone."""

    def __init__(self) -> None:
        self._undoing: dict[int, list[Call]] = {}
        self._held: dict[int, list[Call]] = {}

    def __len__(self) -> int:
        """How many calls are held back."""
        return sum(map(len, self._held.values()))

    def begin(self, call: Call) -> None:
        """This call is being undone."""
        number = _subject(call)
        if number:
            self._undoing.setdefault(number, []).append(call)

    def holds_back(self, call: Call) -> bool:
        """Whether this call was kept here, since something is unsure that it concerns."""
        number = _subject(call) if self._undoing else 0
        if number not in self._undoing or type(call.operation) is Abort:
            return False
        self._held.setdefault(number, []).append(call)
        return True

    def concern(self, call: Call) -> bool:
        """Whether something that this call counts on is unsure."""
        return _subject(call) in self._undoing

    def end(self, call: Call) -> list[Call]:
        """This call is undone: the calls that need no longer be held back."""
        number = _subject(call)
        undoing = self._undoing.get(number, [])
        if call in undoing:
            undoing.remove(call)
        if undoing:
            return []
        self._undoing.pop(number, None)
        return self._held.pop(number, [])

    def held(self) -> list[Call]:
        return [call for calls in self._held.values() for call in calls]

    def clear(self) -> list[Call]:
        """Nothing is unsure any more: the calls that were held back."""
        held = self.held()
        self._undoing.clear()
        self._held.clear()
        return held
