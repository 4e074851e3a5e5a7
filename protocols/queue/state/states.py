"""The life of a message. The modules that `queue.py` lists make these transitions.

A state is not stored: it is the container of `MessageStore` that has the message.
"""

from __future__ import annotations

from enum import Enum

from ...common.transitions import Transition
from .store import MessageStore


class MessageState(Enum):
    ABSENT = "Not yet put, or removed for good"
    DELAYED = "Waiting for its delay to end"
    READY = "Waiting for a consumer, behind its group, or for its body"
    PREFETCHED = "Leased, but not yet begun. The delivery does not count yet"
    LEASED = "Leased and handed to the application. The delivery counts"
    DEAD = "A dead letter"


ABSENT, DELAYED, READY, PREFETCHED, LEASED, DEAD = MessageState

_LATE = "From READY only under an expired lease"
_SUSPECT = "Under a suspect's expired lease"

TRANSITIONS = (
    Transition([ABSENT], "put", [READY, DELAYED]),
    Transition([DELAYED, READY], "cancel", [ABSENT], "Also by a put that replaces its key"),
    Transition([DELAYED, READY], "reschedule", [READY, DELAYED]),
    Transition([DELAYED], "deadline", [READY], "The delay ended"),
    Transition(
        [READY],
        "lease",
        [LEASED, PREFETCHED],
        "LEASED for a `Take`, reserved room or credit with `begun`",
    ),
    Transition([PREFETCHED, READY], "begin", [LEASED], _LATE),
    Transition([PREFETCHED], "recall", [READY], "The leader takes it back from the buffer"),
    Transition([PREFETCHED, LEASED, READY], "ack", [ABSENT], _LATE),
    Transition([DEAD], "ack", [ABSENT], "Under the lease whose expiry made it a dead letter"),
    Transition([PREFETCHED, LEASED, READY], "nack", [READY, DELAYED], _LATE),
    Transition([LEASED], "nack", [DEAD], "After `max_deliveries`"),
    Transition([PREFETCHED, LEASED], "release", [READY], "The delivery does not count"),
    Transition([PREFETCHED, LEASED, READY], "release", [DELAYED], f"With a delay. {_LATE}"),
    Transition([PREFETCHED, LEASED, READY, DELAYED], "retry", [READY, DELAYED], "With a new body"),
    Transition([PREFETCHED, LEASED], "lease ends", [ABSENT], "If it was cancelled or replaced"),
    Transition([PREFETCHED, LEASED, READY], "reject", [DEAD], _LATE),
    Transition([PREFETCHED, LEASED], "deadline", [READY], "The lease expired"),
    Transition([LEASED], "deadline", [DEAD], "The lease expired after `max_deliveries`"),
    Transition([LEASED], "deadline", [DELAYED], "A suspect waits before its next delivery"),
    Transition([DELAYED], "ack", [ABSENT], _SUSPECT),
    Transition([DELAYED], "nack", [READY], _SUSPECT),
    Transition([DELAYED], "release", [READY], _SUSPECT),
    Transition([DELAYED], "reject", [DEAD], _SUSPECT),
    Transition([DELAYED], "begin", [LEASED], _SUSPECT),
    Transition([DELAYED], "extend", [LEASED], _SUSPECT),
    Transition([READY], "extend", [PREFETCHED, LEASED], "An expired lease resumes"),
    Transition([DEAD], "redrive", [READY]),
    Transition(
        [DELAYED, READY, PREFETCHED, LEASED],
        "TTL ends",
        [ABSENT],
        "A leased message is dropped only when it would become ready again",
    ),
    Transition(
        [DELAYED, READY, DEAD], "overflow", [ABSENT], "`drop_oldest`, or no room for dead letters"
    ),
    Transition([DELAYED, READY], "purge", [ABSENT]),
    Transition([DEAD], "purge", [ABSENT], "With `dead=True`"),
    Transition([DEAD], "discard", [ABSENT]),
    Transition([DEAD], "deadline", [ABSENT], "After `dead_retention`"),
    Transition([DELAYED, READY, PREFETCHED, LEASED, DEAD], "delete", [ABSENT], "Of the queue"),
)


def state_of(store: MessageStore, message: int) -> MessageState:
    """Takes linear time, so it is only for checks."""
    if message in store.leased:
        return LEASED if store.leased[message].begun else PREFETCHED
    if message in store.delayed:
        return DELAYED
    if message in store.dead:
        return DEAD
    if message in store.waiting or any(found == message for found, _ in store.fresh_rows()):
        return READY
    return ABSENT
