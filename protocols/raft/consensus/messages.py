"""The RPCs of the paper (figures 2 and 13) and of the thesis, as one-way messages.

Any message may be lost, duplicated or delayed. Tags never change, and new fields go at the end.

- `group`: a node runs many Raft groups.
- `incarnation`: the random id of the responder's data directory. A node that lost its disk has
  forgotten its votes and acknowledgements, so only the recorded incarnation's responses count.
- `round`: a number that the leader raises and responses echo (`state/reads.py`).
"""

from __future__ import annotations

from ...plugin import Message
from ...records import Entry, Snapshot


class RequestPreVote(Message, frozen=True, tag=0):
    """Asks whether the receiver would vote in `term`, without changing its state (thesis §9.6)."""

    group: int
    term: int
    last_index: int
    last_term: int


class PreVoteResponse(Message, frozen=True, tag=1):
    """`term` is the requested term if granted, otherwise the responder's term."""

    group: int
    term: int
    granted: bool
    incarnation: int


class RequestVote(Message, frozen=True, tag=2):
    """Requests a vote (paper §5.2). `transfer` marks a leadership transfer (thesis §3.10)."""

    group: int
    term: int
    last_index: int
    last_term: int
    transfer: bool = False


class VoteResponse(Message, frozen=True, tag=3):
    group: int
    term: int
    granted: bool
    incarnation: int


class AppendEntries(Message, frozen=True, tag=4):
    """Entries that follow (`previous_index`, `previous_term`) (paper §5.3).

    An empty append probes for that entry.
    """

    group: int
    term: int
    previous_index: int
    previous_term: int
    commit: int
    round: int
    entries: tuple[Entry, ...]


class AppendAccepted(Message, frozen=True, tag=5):
    """The follower's log matches the leader's up to `index` and is durable."""

    group: int
    term: int
    index: int
    round: int
    incarnation: int


class AppendRejected(Message, frozen=True, tag=6):
    """The follower's log does not match at `previous_index` (paper §5.3).

    `conflict_term` is its term at that index and `conflict_index` the first index of that term. If
    the log is too short, they are 0 and the index after the last entry.
    """

    group: int
    term: int
    previous_index: int
    conflict_index: int
    conflict_term: int
    round: int
    incarnation: int


NO_QUORUM = 0
"""Replaces a heartbeat's log time while the leader of group 0 hears no majority. Its followers
then know that they may be missing a new leader's entries."""


class Heartbeat(Message, frozen=True, tag=7):
    """Keeps followers from campaigning. Unlike an empty append, it needs no write and no log check.

    - `commit`: the commit index, but no higher than what this follower has acknowledged.
    - `time_us`: the log time (`state/log_clock.py`), or `NO_QUORUM`.
    - `reserved`: keeps the position of the next field. It is sent as None and never read.
    - `leader_commit`: in group 0, the whole commit index. It tells a follower how far behind it
      is. None if the leader cannot be sure that it knows of every commit.
    """

    group: int
    term: int
    commit: int
    time_us: int
    round: int
    reserved: int | None = None
    leader_commit: int | None = None


class HeartbeatResponse(Message, frozen=True, tag=8):
    """The response to a heartbeat. Also tells a stale leader the current term."""

    group: int
    term: int
    round: int
    incarnation: int


class TimeoutNow(Message, frozen=True, tag=9):
    """Tells the receiver to start an election immediately (thesis §3.10)."""

    group: int
    term: int


class InstallSnapshot(Message, frozen=True, tag=12):
    """A piece of the leader's snapshot, starting at byte `offset` (paper §7).

    The digest identifies the snapshot, so two are never mixed and a new leader can resume.
    """

    group: int
    term: int
    round: int
    snapshot: Snapshot
    offset: int
    data: bytes


class SnapshotReceived(Message, frozen=True, tag=13):
    """The first `offset` bytes have arrived. `AppendAccepted` follows once the snapshot is
    installed or no longer needed."""

    group: int
    term: int
    index: int
    digest: bytes
    offset: int
    round: int
    incarnation: int


class IncompleteResponse(HeartbeatResponse, frozen=True, tag=19):
    """The response to a heartbeat from a replica that is not complete (`application.py`)."""
