"""How a holder of memory learns its limit, and reports its use.

A holder gets its `Allowance` when it is built. The node's budget (`nodes/memory/`) knows only the
allowances: it changes their limits and reads their use, and never touches a holder.

The use is measured on demand. A shared counter would cost each message an update, and most holders
have a count of their own anyway.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

NO_LIMIT = 1 << 62


class Allowance:
    """A limit in bytes, and what its holders use of it. Only `set_limit` changes `limit`."""

    __slots__ = ("_followers", "_measures", "limit")

    def __init__(self, limit: int = NO_LIMIT) -> None:
        self.limit = limit
        self._measures: list[Callable[[], int]] = []
        self._followers: list[Callable[[int], object]] = []

    # For holders

    def count(self, measure: Callable[[], int]) -> None:
        """Add a holder's bytes to the use. `measure` must be cheap, and return only what the holder
        has in memory now and no other holder counts."""
        self._measures.append(measure)

    def follow(self, on_limit: Callable[[int], object]) -> None:
        """Call `on_limit` whenever a limit is set, and now if there is one."""
        self._followers.append(on_limit)
        if self.limit != NO_LIMIT:
            on_limit(self.limit)

    def fits(self, size: int) -> bool:
        return self.used() + size <= self.limit

    # For the budget

    @property
    def is_counted(self) -> bool:
        return bool(self._measures)

    def used(self) -> int:
        return sum([measure() for measure in self._measures])

    def set_limit(self, limit: int) -> None:
        self.limit = limit
        for on_limit in self._followers:
            on_limit(limit)


@dataclass(frozen=True, kw_only=True, slots=True)
class Allowances:
    """The allowances of one node's protocols and engine. By default, none has a limit."""

    # Buffers, which `nodes/memory/shares.py` describes
    requests: Allowance = field(default_factory=Allowance)
    unreserved_requests: Allowance = field(default_factory=Allowance)
    waiting_output: Allowance = field(default_factory=Allowance)
    topic_relay: Allowance = field(default_factory=Allowance)
    log_tail: Allowance = field(default_factory=Allowance)
    replication: Allowance = field(default_factory=Allowance)
    unwritten_bodies: Allowance = field(default_factory=Allowance)
    body_cache: Allowance = field(default_factory=Allowance)
    cached_lines: Allowance = field(default_factory=Allowance)
    idempotency_records: Allowance = field(default_factory=Allowance)
    plugin_outlines: Allowance = field(default_factory=Allowance)

    # The pool
    pool: Allowance = field(default_factory=Allowance)
    """All of it, whatever is stored. It only sizes the durable caches that evict."""
    unused: Allowance = field(default_factory=Allowance)
    """What stored data leaves of it. The bodies of messages may take a part of that."""
    queues: Allowance = field(default_factory=Allowance)
    """They are refused by `limits/admission.py`, so this has no limit."""
    caches: Allowance = field(default_factory=Allowance)
    """The durable values. Its limit is what queues leave, and only sizes the volatile ones."""
    volatile_caches: Allowance = field(default_factory=Allowance)
    """They get what the durable values leave, and at most this."""
    incoming_snapshots: Allowance = field(default_factory=Allowance)
    """They replace the state of their replicas, so this has no limit."""

    # What a node must be able to take on top
    plugin_snapshots: Allowance = field(default_factory=Allowance)
    """A plugin chooses the size of its snapshot's chunks, so this can exceed its limit. The use is
    an estimate, which a snapshot then corrects."""

    # The entries that a restart holds
    least_replay: Allowance = field(default_factory=Allowance)
    """What they may take in any case. A restart replays the log before it uses the buffers."""
    spare_replay: Allowance = field(default_factory=Allowance)
    """What the stored data leaves for them."""
