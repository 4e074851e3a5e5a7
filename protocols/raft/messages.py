"""The messages that nodes exchange beside those of `consensus/messages.py`.

A tag is the position in `MESSAGES`, and new fields go at the end.
"""

from __future__ import annotations

from ..plugin import Message
from ..records import Member, NodeId
from .consensus.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Heartbeat,
    HeartbeatResponse,
    IncompleteResponse,
    InstallSnapshot,
    PreVoteResponse,
    RequestPreVote,
    RequestVote,
    SnapshotReceived,
    TimeoutNow,
    VoteResponse,
)


class ListedKeys(Message, frozen=True):
    """The keys in group 0's committed configuration at `index`. `complete`: each member has one."""

    index: int
    keys: tuple[tuple[NodeId, str], ...]
    complete: bool


class Introduce(Message, frozen=True, tag=10):
    """Announces the sender. `cluster` is 0 if it has none. The response is `Introduced`."""

    cluster: int
    member: Member
    plugins: tuple[tuple[str, int], ...]
    supported: tuple[tuple[str, int], ...] = ()
    """The newest versions the sender can run; `plugins` are those in force."""
    key: str = ""
    """The sender's own public key, if it has one."""
    keys: ListedKeys | None = None
    claim: Member | None = None
    """From the leader of group 0 to a silent member: the recipient, as the cluster lists it."""


class Introduced(Message, frozen=True, tag=11):
    """The responder's identity and cluster.

    - `requester`: the requester's incarnation, echoed.
    - `recorded`: the incarnation in the responder's configuration for that node, or 0.
    - `bootstrap_entry`: the payload of group 0's first entry, if the responder has it.
    - `removed`: the requester's incarnation was removed from the cluster.
    - `oldest`: the oldest cluster version that the responder runs, or 0 if that is below 10.
    """

    cluster: int
    member: Member
    plugins: tuple[tuple[str, int], ...]
    requester: int
    recorded: int = 0
    bootstrap_entry: bytes = b""
    removed: bool = False
    supported: tuple[tuple[str, int], ...] = ()
    key: str = ""
    keys: ListedKeys | None = None
    oldest: int = 0


class Digested(Message, frozen=True, tag=14):
    """The digest of the sender's state at `index`, sent to every member of the group."""

    group: int
    index: int
    digest: bytes
    incarnation: int
    parts: tuple[tuple[str, bytes], ...] = ()
    """Those of the parts that `digest` leaves out, by name."""


class ReadClock(Message, frozen=True, tag=15):
    """Asks a voter for its wall clock. `term` and `requested_us` are echoed.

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
    """A heartbeat for all groups that hibernate under the sender.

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
    """Whether the digests were equal. If not, both nodes wake the groups.

    `allows_rest`: the follower does not need every heartbeat (`Settings.rest_beats`).
    """

    matched: bool
    allows_rest: bool = False


MESSAGES: tuple[type[Message], ...] = (
    RequestPreVote, PreVoteResponse, RequestVote, VoteResponse, AppendEntries, AppendAccepted,
    AppendRejected, Heartbeat, HeartbeatResponse, TimeoutNow, Introduce, Introduced,
    InstallSnapshot, SnapshotReceived, Digested, ReadClock, ClockReading, NodeHeartbeat,
    NodeHeartbeatResponse, IncompleteResponse,
)  # fmt: skip
