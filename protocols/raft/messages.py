"""Raft's peer-to-peer messages.

A tag is the position in `MESSAGES`, and new fields go at the end. Responses carry the sender's
incarnation, because votes and acknowledgements count only from the recorded incarnation.
"""

from __future__ import annotations

from ..body_files import BodyFile
from ..plugin import Message
from ..records import Entry, Member, Snapshot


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

    An empty append probes for that entry. The response echoes `round`; see `reads.py`.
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
then know that they may be missing a new leader's entries. To earlier releases it is a past time."""


class Heartbeat(Message, frozen=True, tag=7):
    """`commit` is not above what this follower has acknowledged; `time_us` is the log time.

    In group 0 of a cluster with keys, `users_revision` covers every confirmed change to the users.
    It is None if the leader cannot be sure of that, or is of an earlier release.
    """

    group: int
    term: int
    commit: int
    time_us: int
    round: int
    users_revision: int | None = None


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


class Introduce(Message, frozen=True, tag=10):
    """Announces the sender. `cluster` is 0 if it has none. The response is `Introduced`."""

    cluster: int
    member: Member
    plugins: tuple[tuple[str, int], ...]
    supported: tuple[tuple[str, int], ...] = ()
    """The newest versions the sender can run, if it says; `plugins` are those in force."""


class Introduced(Message, frozen=True, tag=11):
    """The responder's identity and cluster.

    - `requester`: the requester's incarnation, echoed.
    - `recorded`: the incarnation in the responder's configuration for that node, or 0.
    - `bootstrap_entry`: the payload of group 0's first entry, if the responder has it.
    - `removed`: the requester's incarnation was removed from the cluster.
    """

    cluster: int
    member: Member
    plugins: tuple[tuple[str, int], ...]
    requester: int
    recorded: int = 0
    bootstrap_entry: bytes = b""
    removed: bool = False
    supported: tuple[tuple[str, int], ...] = ()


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


class Digested(Message, frozen=True, tag=14):
    """The digest of the sender's state at `index`, sent to every member of the group."""

    group: int
    index: int
    digest: bytes
    incarnation: int


class ReadClock(Message, frozen=True, tag=15):
    """Asks a voter for its wall clock (cluster version 2). `term` and `requested_us` are echoed.

    Group 0 has no clock marks, and stands for all hibernating groups.
    """

    group: int
    term: int
    requested_us: int


class ClockReading(Message, frozen=True, tag=16):
    group: int
    term: int
    requested_us: int
    wall_us: int
    incarnation: int


class NodeHeartbeat(Message, frozen=True, tag=17):
    """A heartbeat for all groups that hibernate under the sender (cluster version 3).

    - `digest`: of those groups, without the ones in `hibernating`.
    - `clock_us`: the sender's monotonic clock, which their log time follows.
    - `current`: the sender hears the receiver, and has no entry of these groups that it lacks.
    - `urgent`: respond now, and not with the receiver's own next heartbeat.
    - `hibernating`: the last heartbeats of the groups that join them. The receiver responds only
      to those that have to stay awake.
    """

    digest: int
    clock_us: int
    current: bool
    urgent: bool
    hibernating: tuple[Heartbeat, ...]


class NodeHeartbeatResponse(Message, frozen=True, tag=18):
    """Whether the digests were equal. If not, both nodes wake the groups."""

    matched: bool


class IncompleteResponse(HeartbeatResponse, frozen=True, tag=19):
    """The response to a heartbeat from a replica that lacks body files (cluster version 3)."""


class FetchBlocks(Message, frozen=True, tag=20):
    """Requests the blocks from `first` up to `stop` of a body file (cluster version 3)."""

    group: int
    file: BodyFile
    first: int
    stop: int


class BlocksFetched(Message, frozen=True, tag=21):
    """`blocks` has None for a damaged block, and is empty if the sender lacks the file. With
    `behind`, the sender has yet to apply the entry that creates it."""

    group: int
    number: int
    first: int
    blocks: tuple[bytes | None, ...]
    behind: bool


class DiskReport(Message, frozen=True, tag=22):
    """The sender's disk is full, or no longer is. Only for nodes that support cluster version 4.

    It has `free` bytes, and body files of `groups`: those with a waiting purge, then the largest.
    With `unwritten`, some found no room. `exhausted` and `log_spare` are as in `Room`.
    With `hidden`, it may have more room than `free`. `removed_at` and the ids of `users`
    are from its `UserTable`.
    """

    full: bool
    free: int = 0
    unwritten: bool = False
    groups: tuple[int, ...] = ()
    exhausted: bool = False
    log_spare: int = 0
    hidden: bool = False
    removed_at: int = 0
    users: tuple[int, ...] = ()


class FilesInUse(Message, frozen=True, tag=23):
    """The response to a `DiskReport`: the state at operation `number` refers to no other body
    files. With `complete`, the sender has them all. `origins` are those of its `Ledger`.

    With `purging`, both leave out the files of a purge that waits for a full node to commit it.
    """

    group: int
    number: int
    files: tuple[int, ...]
    complete: bool
    origins: tuple[int, ...]
    purging: bool = False


MESSAGES: tuple[type[Message], ...] = (
    RequestPreVote, PreVoteResponse, RequestVote, VoteResponse, AppendEntries, AppendAccepted,
    AppendRejected, Heartbeat, HeartbeatResponse, TimeoutNow, Introduce, Introduced,
    InstallSnapshot, SnapshotReceived, Digested, ReadClock, ClockReading, NodeHeartbeat,
    NodeHeartbeatResponse, IncompleteResponse, FetchBlocks, BlocksFetched, DiskReport, FilesInUse,
)  # fmt: skip
