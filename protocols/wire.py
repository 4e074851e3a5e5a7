"""The message types that a codec needs. A client gets them here, without the nodes' code."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from .coordination import messages as coordination
from .lock import messages as lock
from .mesi import messages as mesi
from .placement import messages as placement
from .plugin import (
    Cancel,
    Cancelled,
    Failure,
    Internal,
    Message,
    Notification,
    Operation,
    Query,
    Result,
)
from .queue import messages as queue
from .session import messages as session
from .topic import messages as topic
from .users import messages as users

MessageTypes: TypeAlias = dict[str, tuple[type[Message], ...]]
"""Message types by role: the fields of the frame codec's own `MessageTypes`."""

BUILTIN_MESSAGES: dict[str, Sequence[type[Message]]] = {
    "session": session.MESSAGES,
    "lock": lock.MESSAGES,
    "coordination": coordination.MESSAGES,
    "placement": placement.MESSAGES,
    "queue": queue.MESSAGES,
    "mesi": mesi.MESSAGES,
    users.PLUGIN: users.MESSAGES,
    topic.PLUGIN: topic.MESSAGES,
}
"""By name, for each plugin of `registry.builtin`."""

_ROLES = (Operation, Query, Internal, Result, Notification)


def message_types(messages: Sequence[type[Message]]) -> MessageTypes:
    """Message types by role, including those all plugins share: `peer` messages, `requests`,
    `responses` and `notifications`. `Internal` types appear only in the log."""

    def of(*roles: type[Message]) -> tuple[type[Message], ...]:
        return tuple(message for message in messages if issubclass(message, roles))

    return {
        "peer": tuple(message for message in messages if not issubclass(message, _ROLES)),
        "requests": (*of(Operation, Query), Cancel),
        "responses": (*of(Result), Cancelled, Failure),
        "notifications": of(Notification),
    }
