"""The leader's view of each follower's log, and flow control.

`Progress.state` limits the appends in flight. While `Progress.sending` is set, a snapshot takes the
place of entries that the leader no longer has. `catch_up.py` starts and replaces such transfers.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from ....common.transitions import Transition
from ....records import NodeId, Snapshot
from .links import FollowerLink

NEVER = -1
"""In place of a round, an index or an offset: there is none."""


class ProgressState(Enum):
    PROBE = "The leader looks for the end of the follower's log, and may send one append"
    PAUSED = "As PROBE, but nothing is sent until the follower responds"
    REPLICATE = "The logs match. Appends are pipelined, as far as the window allows"


PROBE, PAUSED, REPLICATE = ProgressState

PROGRESS_TRANSITIONS = (
    Transition([PROBE], "append sent", [PAUSED]),
    Transition([PROBE, PAUSED], "append acknowledged", [REPLICATE]),
    Transition([PAUSED], "later heartbeat acknowledged", [PROBE], "The append was lost"),
    Transition(
        [PAUSED],
        "later heartbeat acknowledged",
        [REPLICATE],
        "It counted as dead with appends in flight, which a slow link may have delivered",
    ),
    Transition(
        [PAUSED, REPLICATE],
        "rewind",
        [PROBE],
        "An append was rejected, or a catch-up from disk starts again",
    ),
    Transition([REPLICATE], "follower counts as dead", [PAUSED]),
    Transition(
        [PROBE, REPLICATE], "no usable snapshot", [PAUSED], "The leader takes one meanwhile"
    ),
)


class SendingState(Enum):
    QUERY = "The leader is about to request the follower's offset in the snapshot"
    WAIT = "That request is in flight"
    STREAM = "The offset is known. Chunks are pipelined, as far as the window allows"


QUERY, WAIT, STREAM = SendingState

SENDING_TRANSITIONS = (
    Transition([QUERY], "request sent", [WAIT]),
    Transition([QUERY, WAIT], "offset received", [STREAM]),
    Transition([WAIT, STREAM], "later heartbeat acknowledged", [QUERY], "A message was lost"),
)


class BytesInFlight:
    """Bytes of entries in flight to one node, over all groups."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0


class SnapshotTransfer:
    """An outgoing snapshot transfer.

    `received <= sent` are byte offsets. `reading` is the offset being read from disk, or NEVER.
    """

    __slots__ = ("reading", "received", "sent", "snapshot", "state")

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.received = self.sent = 0
        self.reading = NEVER
        self.state = QUERY

    def queried(self) -> None:
        """Record that the peer's offset was requested."""
        self.state = WAIT

    def retry(self) -> None:
        """Assume that unacknowledged pieces were lost and query the offset again."""
        self.sent = self.received
        self.state = QUERY

    def acknowledge(self, offset: int) -> None:
        """Record the peer's offset, which falls if it has lost what it received."""
        self.state = STREAM
        if offset > self.received:
            self.received, self.sent = offset, max(self.sent, offset)
        elif offset < self.received:
            self.received = self.sent = offset


class Progress:
    """The leader's state for one peer. Rounds are those of `reads.py`.

    - `match`: the peer durably has our log up to here. It rises only through responses in our term,
      and falls only if the peer has lost entries.
    - `next`: the next index to send. Always above `match`.
    - `inflight`: (last index, bytes) of each unacknowledged append, oldest first. Empty unless the
      state is REPLICATE. Its bytes are counted in `node_inflight`.
    - `suspended`: what was in flight when the peer came to count as dead. Empty unless PAUSED.
    - `needs_empty_append`: an append without entries is due, to find out whether any were lost.
    - `round`: the highest round that the peer echoed. It never falls.
    - `since_round`: responses up to this round are ignored. They may be an earlier replica's.
    - `append_round`: the round of the last append or chunk sent. When the peer echoes a later one,
      those have all arrived or are lost.
    - `match_round`: our round when `match` last rose. Only a later rejection proves a rollback.
    - `close_round`: the round since which a learner has been nearly caught up, or NEVER.
    - `promotable`: by its last response to a heartbeat, the learner has caught up and may vote.
    - `responded_beat`: our heartbeat count at its last response for this group.
    - `hibernating`: the group is in `link.groups`, whose responses count for it.
    - `incomplete`: by its last response to a heartbeat, its replica is not complete.
    - `rolled_back`: the peer lost acknowledged entries and is neither demoted nor refilled yet.
    - `fetching`: the index being read from disk for the peer, or NEVER.
    - `known`: (index, term) of the last entry or snapshot sent from disk, which saves a read.
    - `sending`: the snapshot transfer, if any. It ends when `match` rises or the file is gone.
    """

    __slots__ = (
        "append_round",
        "close_round",
        "fetching",
        "hibernating",
        "incarnation",
        "incomplete",
        "inflight",
        "known",
        "link",
        "match",
        "match_round",
        "needs_empty_append",
        "next",
        "node",
        "node_inflight",
        "promotable",
        "responded_beat",
        "rolled_back",
        "round",
        "sending",
        "since_round",
        "state",
        "suspended",
        "voter",
    )

    def __init__(
        self,
        node: NodeId,
        incarnation: int,
        voter: bool,
        next_index: int,
        beat: int,
        node_inflight: BytesInFlight,
        link: FollowerLink,
    ) -> None:
        self.node = node
        self.incarnation = incarnation
        self.voter = voter
        self.match = 0
        self.match_round = NEVER
        self.rolled_back = self.incomplete = False
        self.next = next_index
        self.state = PROBE
        self.needs_empty_append = False
        self.inflight: deque[tuple[int, int]] = deque()
        self.suspended: tuple[tuple[int, int], ...] = ()
        self.round = NEVER
        self.append_round = NEVER
        self.since_round = NEVER
        self.close_round = NEVER
        self.promotable = False
        self.responded_beat = beat
        self.link = link
        self.hibernating = False
        self.node_inflight = node_inflight
        self.fetching = NEVER
        self.known: tuple[int, int] = (0, 0)
        self.sending: SnapshotTransfer | None = None

    @property
    def last_contact_beat(self) -> int:
        """Our heartbeat count when the peer last showed that it follows us."""
        if self.hibernating:
            return max(self.responded_beat, self.link.confirmed_beat)
        return self.responded_beat

    def sent(self, last_index: int, count: int, round_number: int) -> None:
        """Record an append of `count` bytes that ends at `last_index`."""
        self.append_round = round_number
        if self.state is not REPLICATE:
            self.state = PAUSED
        elif count:
            self.next = last_index + 1
            self.inflight.append((last_index, count))
            self.node_inflight.bytes += count

    def appended(self, index: int) -> bool:
        """Record an acknowledgement. Returns True if `match` rose."""
        if self.suspended:
            self._resume()
        risen = index > self.match
        if risen:
            self.match = index
            if self.sending is not None:  # the WAL may no longer have the snapshot's last entry
                self.known = (self.sending.snapshot.index, self.sending.snapshot.term)
            self.sending = None
        if self.state is not REPLICATE:
            self.state = REPLICATE
            self.next = self.match + 1
        elif self.next <= self.match:
            self.next = self.match + 1
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.node_inflight.bytes -= inflight.popleft()[1]
        return risen

    def retry(self) -> None:
        """The peer echoed a round after `append_round`, so what it has not acknowledged is lost."""
        if self.suspended:
            self._resume()
        # Even during a transfer: late responses can make the leader probe from memory again.
        if self.state is PAUSED:
            self.state = PROBE
        if self.sending is not None:
            self.sending.retry()
        elif self.inflight:
            self.needs_empty_append = True

    def probe(self, next_index: int) -> None:
        """Go back to one append at a time, from `next_index` (never below what matched)."""
        self.next = max(self.match + 1, next_index)
        self.state = PROBE
        self.needs_empty_append = False
        self.suspended = ()
        self.forget()

    def begin_snapshot(self, snapshot: Snapshot) -> None:
        self.probe(self.next)
        self.sending = SnapshotTransfer(snapshot)

    def pause(self, round_number: int) -> None:
        """Send nothing until the peer echoes a later round."""
        self.probe(self.next)
        self.state = PAUSED
        self.append_round = round_number

    def suspend(self, round_number: int) -> None:
        """Pause a silent peer. Its appends may still arrive, and copies would clog a slow link."""
        inflight = tuple(self.inflight)
        self.next = self.match + 1
        self.pause(round_number)
        self.suspended = inflight

    def _resume(self) -> None:
        self.state = REPLICATE
        for last_index, count in self.suspended:
            self.sent(last_index, count, self.append_round)
        self.suspended = ()

    def forget(self) -> None:
        """Release this peer's share of the window."""
        self.node_inflight.bytes -= sum(count for _, count in self.inflight)
        self.inflight.clear()
