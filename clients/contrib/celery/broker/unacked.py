"""The messages that a channel has delivered and not yet settled.

A signal handler returns the unstarted ones while pool threads start others, and it may take no
lock. So each side writes its own mark before it reads the other's.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ....queues.message import Message
from ..._shared.workers.job_options import KEY_OPTION
from ..attempts import Attempt
from .delivery import settle_soon


@dataclass(slots=True)
class Held:
    message: Message
    large_key: str | None
    """If the message is a stub; see large_messages.py."""
    attempt: Attempt | None = None
    """Set when its run ends with an exception, or with a kept lease."""

    @property
    def failure(self) -> str:
        """Describes the exception that has ended the task for good, or is empty."""
        return self.attempt.failure if self.attempt and not self.attempt.is_retried else ""

    @property
    def is_retried(self) -> bool:
        """Whether its retry was sent, which may have ended its lease."""
        return self.attempt is not None and self.attempt.is_retried

    def is_plain(self, headers: Mapping[str, Any]) -> bool:
        """Whether nothing depends on its lease, and a copy of it costs no other task its turn."""
        lease = self.message._lease
        settings = lease.queue.settings
        is_limited = lease.queue.pace or (settings and (settings.max_length or settings.max_bytes))
        return not (is_limited or self.large_key or lease.delivery.group or headers.get(KEY_OPTION))


class Unacked:
    """Keys are delivery tags."""

    def __init__(self) -> None:
        self._held: dict[int, Held] = {}
        self._started: set[int] = set()
        self._returned: set[int] = set()
        self._is_returning = False

    def __len__(self) -> int:
        return len(self._held)

    def tags(self) -> list[int]:
        return list(self._held)

    def add(self, tag: int, held: Held) -> None:
        self._held[tag] = held

    def message(self, tag: int) -> Message | None:
        held = self._held.get(tag)
        return held.message if held else None

    def take(self, tag: int) -> Held | None:
        """Only one caller gets it."""
        held = self._held.pop(tag, None)
        self._started.discard(tag)
        return held

    def start(self, tag: int) -> bool:
        """Return False if the task has gone back to its queue, and must not run."""
        self._started.add(tag)
        if tag not in self._held:
            self._started.discard(tag)
        elif self._is_returning:
            self.give_back(tag)
        return not self.forget_returned(tag)

    def forget_returned(self, tag: int) -> bool:
        """Return whether the task has gone back to its queue. The caller must then drop it."""
        is_returned = tag in self._returned
        self._returned.discard(tag)
        return is_returned

    def take_all(self) -> list[Held]:
        """For a caller that releases them. The unstarted ones will not pass `start`."""
        self._returned.update(self._held.keys() - self._started)
        return [held for held in map(self.take, self.tags()) if held]

    def return_unstarted(self) -> None:
        """Release all that have not passed `start`, and any that ask later."""
        self._is_returning = True
        for tag in self.tags():
            if tag not in self._started:
                self.give_back(tag)

    def give_back(self, tag: int) -> None:
        self._returned.add(tag)
        if held := self.take(tag):
            settle_soon(held.message)
