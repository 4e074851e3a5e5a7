"""The leader's view of each follower's log, and flow control.

`match` rises only through responses in the leader's term. While probing, one append is in flight;
otherwise as many as the window allows. A lost append leads back to probing.
"""

from __future__ import annotations

from collections import deque

from ..records import NodeId, Snapshot

NEVER = -1


class Window:
    """Bytes of entries in flight to one node, over all groups."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0


class Sending:
    """An outgoing snapshot transfer.

    `sent` and `received` are byte offsets, and `reading` is the offset being read from disk. At the
    start and after a suspected loss the peer is `asked` for its offset. No data is sent until it
    has `answered`.
    """

    __slots__ = ("answered", "asked", "reading", "received", "sent", "snapshot")

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.received = self.sent = 0
        self.reading = NEVER
        self.asked = self.answered = False

    def ask(self) -> None:
        """Assume that unacknowledged pieces were lost and query the offset again."""
        self.sent = self.received
        self.asked = self.answered = False

    def acknowledge(self, offset: int) -> None:
        """Record the peer's offset, which falls if it has lost what it received."""
        self.asked = self.answered = True
        if offset > self.received:
            self.received, self.sent = offset, max(self.sent, offset)
        elif offset < self.received:
            self.received = self.sent = offset


class Progress:
    """The leader's state for one peer.

    - `next`: the next index to send.
    - `round`: the last round the peer echoed (`reads.py`).
    - `heard_beat`: our heartbeat count at its last response.
    - `append_round`: the round of the last append sent.
    - `match_round`: our round when `match` last rose.
    - `rolled_back`: the peer lost acknowledged entries and is neither demoted nor refilled yet.
    - `since_round`: responses up to this round are ignored.
    - `close_round`: the round since which a learner has been nearly caught up.
    """

    __slots__ = (
        "append_round",
        "close_round",
        "fetching",
        "heard_beat",
        "incarnation",
        "inflight",
        "known",
        "match",
        "match_round",
        "needs_empty_append",
        "next",
        "node",
        "paused",
        "probing",
        "rolled_back",
        "round",
        "sending",
        "since_round",
        "voter",
        "window",
    )

    def __init__(
        self,
        node: NodeId,
        incarnation: int,
        voter: bool,
        next_index: int,
        beat: int,
        window: Window,
    ) -> None:
        self.node = node
        self.incarnation = incarnation
        self.voter = voter
        self.match = 0
        self.match_round = NEVER
        self.rolled_back = False
        self.next = next_index
        self.probing = True
        self.paused = False
        self.needs_empty_append = False
        self.inflight: deque[tuple[int, int]] = deque()
        self.round = NEVER
        self.append_round = NEVER
        self.since_round = NEVER
        self.close_round = NEVER
        self.heard_beat = beat
        self.window = window
        # Catch-up from disk: the index being read, (index, term) of the last entry read, and the
        # snapshot being sent.
        self.fetching = NEVER
        self.known: tuple[int, int] = (0, 0)
        self.sending: Sending | None = None

    def sent(self, last_index: int, count: int, round_number: int) -> None:
        """Record an append of `count` bytes that ends at `last_index`."""
        self.append_round = round_number
        if self.probing:
            self.paused = True
        elif count:
            self.next = last_index + 1
            self.inflight.append((last_index, count))
            self.window.bytes += count

    def appended(self, index: int) -> bool:
        """Record an acknowledgement. Returns True if `match` rose."""
        risen = index > self.match
        if risen:
            self.match = index
            self.sending = None
        if self.probing:
            self.probing = self.paused = False
            self.next = self.match + 1
        elif self.next <= self.match:
            self.next = self.match + 1
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.window.bytes -= inflight.popleft()[1]
        return risen

    def probe(self, next_index: int) -> None:
        """Go back to one append at a time, from `next_index` (never below what matched)."""
        self.next = max(self.match + 1, next_index)
        self.probing = True
        self.paused = self.needs_empty_append = False
        self.forget()

    def forget(self) -> None:
        """Release this peer's share of the window."""
        self.window.bytes -= sum(count for _, count in self.inflight)
        self.inflight.clear()
