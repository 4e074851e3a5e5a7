"""Keeps a cache write that its caller has given up from overwriting a later one.

Such a write is not resent, but a copy may still be on its way. The partition refuses that copy once
it has applied a request with a higher `done_below`. An older call that is still unanswered keeps
`done_below` too low, so later writes of the key wait for that call.

A removal is resent, or an outage would leave a value that the program has invalidated. Later writes
of the key wait for its response.
"""

from __future__ import annotations

import math

from ....protocols.load import is_urgent
from ....protocols.mesi.messages import Clear, Delete
from ..records import IS_QUERY, Call, Partition

KEYS_MAX = 1_000
"""Per partition. With more, the writes of all keys wait."""

ALL_KEYS = None
"""The `key` of a clear."""

WAITS = "the write was not sent, because an earlier write of its key may still be applied; retry"


def is_cache_write(call: Call) -> bool:
    return call.plugin == "mesi" and not IS_QUERY[type(call.operation)]


def is_removal(call: Call) -> bool:
    return isinstance(call.operation, Delete | Clear)


def note_given_up(group: Partition, call: Call) -> None:
    given_up = group.given_up
    given_up[call.key] = max(call.sequence, given_up.get(call.key, 0))
    if len(given_up) > KEYS_MAX:
        group.given_up = {ALL_KEYS: max(given_up.values())}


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
    if not given_up or not is_cache_write(call) or is_urgent(call.operation):
        return False
    return call.key is ALL_KEYS or call.key in given_up or ALL_KEYS in given_up
