"""Checks that an event stays set until enough newer ones may have pushed it out."""

from __future__ import annotations

from .....protocols.coordination import kept_events
from ..violation import Violation


class EventChecker:
    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        """The calls of `set` whose outcome is known."""
        self.events: dict[str, int] = {}
        """The events that were set, each with the number of calls that are certainly older."""

    def begin(self) -> int:
        self.begun += 1
        return self.ended

    def was_set(self, name: str, ended_before: int) -> None:
        self.ended += 1
        self.events[name] = ended_before

    def was_forgotten(self, name: str) -> None:
        newer = self.begun - self.events[name] - 1
        if newer < kept_events.EVENTS_MAX // 2:
            raise Violation(f"the event {name!r} is not set after at most {newer} newer ones")
