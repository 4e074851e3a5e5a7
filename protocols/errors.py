"""Error codes shared by nodes and clients. They are wire values: append only.

Retries and history checkers use a code's kind, never the error text:

- rejected: the operation did not and will not take effect.
- indeterminate: it may have taken effect.
- misuse: the request is invalid.
- fatal: the node stops.
"""

from __future__ import annotations

import enum
from typing import Literal, TypeAlias

Kind: TypeAlias = Literal["rejected", "indeterminate", "misuse", "fatal"]


class Code(enum.IntEnum):
    """The cause of a failure. `clients/errors.py` maps it to an exception."""

    NOT_LEADER = 1  # ask the leader (detail: its id, if known); nothing was done here
    LEADER_LOST = 2  # proposed, leadership lost before commit: send again, same sequence
    BUSY = 3  # temporary overload: send again, same sequence
    MALFORMED = 4  # the request is invalid
    BAD_NAME = 5
    TOO_LARGE = 6
    SESSION_EXPIRED = 7  # the session is unknown or ended
    STALE_REQUEST = 8  # below done_below or past not_after: this copy is not applied
    CANCELLED = 9  # the operation was cancelled before it came
    NOT_HELD = 10  # the grant is not held (any more)
    WOULD_BLOCK = 11  # a try that could not be granted at once
    DEADLOCK = 12
    STALE_TOKEN = 13
    UNKNOWN_PLUGIN = 14
    UNKNOWN_GROUP = 15  # this node does not hold the group
    PERMISSION_DENIED = 16
    SETTINGS_DIFFER = 17  # a name's stored settings differ from those given
    CORRUPT_LOG = 18
    DISK_FAILED = 19
    PLUGINS_DIFFER = 20  # this node lacks a plugin of the cluster, or has one too many
    DISK_FULL = 21
    STATE_DIVERGED = 22  # this node's state differs from the majority's
    REMOVED = 23  # this node was removed from its cluster
    BROKEN_BARRIER = 24
    FULL = 25  # the queue, or a node's memory or disk space for queues, is full
    STALE_LEASE = 26  # the message was delivered again since, or is gone
    NO_QUEUE = 27  # the queue was never declared, or was deleted
    NO_STORE = 28  # the store behind the cache does not answer; nothing was written
    STORE_UNSURE = 29  # the store behind the cache was asked, and did not answer
    NO_ROOM = 30  # replicated state is at a limit: retry with a new sequence
    UNSUPPORTED = 31  # needs a newer version (detail: of what, needed, present)
    KEY_EXISTS = 32  # a message with the put's key waits (detail: its id)


KINDS: dict[Code, Kind] = {
    Code.NOT_LEADER: "rejected",
    Code.LEADER_LOST: "indeterminate",
    Code.BUSY: "rejected",
    Code.MALFORMED: "misuse",
    Code.BAD_NAME: "misuse",
    Code.TOO_LARGE: "misuse",
    Code.SESSION_EXPIRED: "rejected",
    Code.STALE_REQUEST: "indeterminate",
    Code.CANCELLED: "rejected",
    Code.NOT_HELD: "rejected",
    Code.WOULD_BLOCK: "rejected",
    Code.DEADLOCK: "rejected",
    Code.STALE_TOKEN: "rejected",
    Code.UNKNOWN_PLUGIN: "misuse",
    Code.UNKNOWN_GROUP: "rejected",
    Code.PERMISSION_DENIED: "rejected",
    Code.SETTINGS_DIFFER: "misuse",
    Code.CORRUPT_LOG: "fatal",
    Code.DISK_FAILED: "fatal",
    Code.PLUGINS_DIFFER: "fatal",
    Code.DISK_FULL: "rejected",
    Code.STATE_DIVERGED: "fatal",
    Code.REMOVED: "fatal",
    Code.BROKEN_BARRIER: "rejected",
    Code.FULL: "rejected",
    Code.STALE_LEASE: "rejected",
    Code.NO_QUEUE: "rejected",
    Code.NO_STORE: "rejected",
    Code.STORE_UNSURE: "indeterminate",
    Code.NO_ROOM: "rejected",
    Code.UNSUPPORTED: "rejected",
    Code.KEY_EXISTS: "rejected",
}


NOT_REMEMBERED = "not remembered"
"""The `detail` of a refusal for lack of space, before proposing. A duplicate may still be
applied."""

OVERLOADED = "overloaded"
"""In the `detail` of a BUSY: the node works, but the client asked for too much at once."""

STORE_FAULT = "store fault"
"""In the `detail` of a refused write: if its retries time out, report this failure's text."""


def definite(code: Code) -> bool:
    """True if the operation surely did not happen."""
    return KINDS[code] != "indeterminate"
