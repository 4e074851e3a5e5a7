"""Keeps a write that its caller has given up from overwriting a later one.

This concerns operations that declare `overwrites`, such as those of a cache.

Such a write is not resent, but a copy may still be on its way. The partition refuses that copy once
it has applied a request with a higher `done_below`. An older call that is still unanswered keeps
`done_below` too low, so later writes of the key wait for that call.

A removal is resent, or an outage would leave a value that the program has invalidated. Later writes
of the key wait for its response.
"""

from __future__ import annotations

import math

from ....protocols.common.load import is_urgent
from ....protocols.traits import OVERWRITES, REMOVALS
from ..records import Call, Partition

KEYS_MAX = 1_000
"""Per partition. With more, all writes to their caches wait."""

ALL = ""
"""In a name, stands for every key or every cache."""

WAITS = "the write was not sent, because an earlier write of its key may still be applied; retry"


def is_overwrite(call: Call) -> bool:
    return type(call.operation) in OVERWRITES


def is_removal(call: Call) -> bool:
    return type(call.operation) in REMOVALS


def ends_with_caller(call: Call) -> bool:
    """Whether the client gives up a plugin's operation once its caller stops waiting.

    It gives up an overwrite, which could otherwise land after a later write.
    """
    return call.key is not None and is_overwrite(call)


def name_of(write: Call) -> tuple[str, str]:
    return OVERWRITES[type(write.operation)](write.operation)


def note_given_up(group: Partition, call: Call) -> None:
    given_up = group.given_up
    name = name_of(call)
    given_up[name] = max(call.sequence, given_up.get(name, 0))
    if len(given_up) > KEYS_MAX:
        newest = max(given_up.values())
        group.given_up = {(cache, ALL): newest for cache, _ in given_up}
        if len(group.given_up) > KEYS_MAX:
            group.given_up = {(ALL, ALL): newest}


def take_waiting(group: Partition, reserved: int) -> list[Call]:
    """Remove and return the unsent writes that must wait. See `Outbox.reserved`."""
    oldest = min(next(iter(group.open), math.inf), reserved)
    group.given_up = {key: number for key, number in group.given_up.items() if number >= oldest}
    ready: list[Call] = []
    waiting: list[Call] = []
    for call in group.unsent:
        if _must_wait(group, call):
            call.cause = WAITS
            waiting.append(call)
        else:
            if call.cause == WAITS:
                call.cause = ""
            ready.append(call)
    group.unsent = ready
    return waiting


def _must_wait(group: Partition, call: Call) -> bool:
    given_up = group.given_up
    # The older call may itself wait for a write-back.
    if not given_up or not is_overwrite(call) or is_urgent(call.operation):
        return False
    cache, key = name_of(call)
    if key == ALL:
        return any(other in (cache, ALL) for other, _ in given_up)
    return (cache, key) in given_up or (cache, ALL) in given_up or (ALL, ALL) in given_up
