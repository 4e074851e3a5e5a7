"""Checks RabbitMQ's queue arguments. Each is honoured, has no meaning here, or is refused."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from .....protocols.queue.bounds import LATER_MAX_US

T = TypeVar("T")

ON_FULL = {"drop-head": "drop_oldest", "reject-publish": "reject"}
UNLIMITED_DELIVERIES = 1_000_000_000

MEANINGLESS = frozenset(
    {
        "x-consumer-timeout",
        "x-ha-policy",
        "x-ha-policy-params",
        "x-max-in-memory-bytes",
        "x-max-in-memory-length",
        "x-queue-leader-locator",
        "x-queue-master-locator",
        "x-queue-mode",
        "x-queue-version",
        "x-quorum-initial-group-size",
        "x-quorum-target-group-size",
    }
)
"""They tune RabbitMQ's storage, or a timeout that extended leases do not need."""

ALTERNATIVES = {
    "x-dead-letter-exchange": "A rejected message stays in its queue as a dead letter, and an "
    "expired one is dropped. To delay a task, use countdown",
    "x-max-length-bytes": "Queue.configure(max_bytes=…) sets a limit that also counts the headers",
    "x-single-active-consumer": "To have one consumer at a time, let it hold a coterie lock",
}


class QueueArguments:
    """The arguments of one declaration, with times in seconds. Raises ValueError."""

    def __init__(self, queue: str, arguments: Mapping[str, Any] | None) -> None:
        self._queue = queue
        self._unread = dict(arguments or {})
        ttl_ms = self._number("x-message-ttl", 1, LATER_MAX_US // 1000)
        expires_ms = self._number("x-expires", 0)
        deliveries = None
        if (returns := self._number("x-delivery-limit", -1)) is not None:
            deliveries = UNLIMITED_DELIVERIES if returns < 0 else returns + 1
        given = {
            "ttl": None if ttl_ms is None else ttl_ms / 1000,
            "expires": None if expires_ms is None else expires_ms / 1000,
            "max_priority": self._number("x-max-priority", 0),
            "max_deliveries": deliveries,
            "max_length": self._number("x-max-length", 1),
            "on_full": self._choice("x-overflow", ON_FULL),
        }
        self.declared = {name: value for name, value in given.items() if value is not None}
        self._choice("x-queue-type", {"classic": None, "quorum": None})
        self._refuse_unread()

    def _number(self, name: str, least: int, most: int = 2**53) -> int | None:
        if (value := self._unread.pop(name, None)) is None:
            return None
        if not isinstance(value, int | float) or not least <= value <= most:
            raise self._refusal(name, f"must be a number from {least} to {most}, not {value!r}")
        return int(value)

    def _choice(self, name: str, meanings: Mapping[str, T]) -> T | None:
        if (value := self._unread.pop(name, None)) is None:
            return None
        if not isinstance(value, str) or value not in meanings:
            raise self._refusal(name, f"must be {' or '.join(meanings)} on coterie, not {value!r}")
        return meanings[value]

    def _refuse_unread(self) -> None:
        for name, value in self._unread.items():
            is_set = value is not None and value is not False  # "" names the default exchange
            if is_set and name.startswith("x-") and name not in MEANINGLESS:
                advice = f". {ALTERNATIVES[name]}" if name in ALTERNATIVES else ""
                raise self._refusal(name, f"is not supported by coterie; remove it{advice}")

    def _refusal(self, name: str, problem: str) -> ValueError:
        return ValueError(f"the argument {name} of the queue {self._queue!r} {problem}")
