"""The immutable records of the write-ahead log.

Replaying them in order rebuilds the persistent Raft state of every group on the node (currentTerm,
votedFor and log[] in figure 2 of Ongaro & Ousterhout 2014).
"""

from __future__ import annotations

from collections.abc import Container
from typing import TypeAlias

import msgspec

NodeId: TypeAlias = str
GroupId: TypeAlias = int
WriteNumber: TypeAlias = int
"""Numbers a process's WAL writes. If write n is durable, so are all earlier ones."""

NOOP, COMMANDS, CONFIGURATION = 0, 1, 2
"""Kinds of entries. A NOOP opens a term or moves the time; its payload is empty or a `ClockMark`.
"""

CLUSTER_VERSION = 11
"""The newest cluster version this release supports; see `versions.py`."""

UNSEEN = 0
"""The incarnation of a configured node that has not been seen yet."""

VOTERS_MAX = 5
"""Voters in group 0. Further nodes are learners."""


class Entry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One entry of a group's log. `time_us` is the log time its leader gave it (microseconds)."""

    index: int
    term: int
    time_us: int
    kind: int
    payload: bytes = b""


class ClockMark(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Relates a partition's log time to wall clocks; see `raft/timing/clocks.py`.

    `outage_us` is the total that log time has missed. `epochs` pairs each voter's incarnation with
    its wall clock minus the partition's real time.
    """

    outage_us: int
    epochs: tuple[tuple[int, int], ...]

    @classmethod
    def decode(cls, payload: bytes) -> ClockMark:
        return msgspec.msgpack.decode(payload, type=cls)

    def wall_times_us(self, real_time_us: int, own_us: int) -> tuple[int, int]:
        """The low and the high median of the voters' wall clocks at this real time.

        An epoch is less exact than a reading, so `own_us` stands for a median that it agrees with.
        """
        walls = sorted(real_time_us + epoch_us for _, epoch_us in self.epochs) or [own_us]
        medians = walls[(len(walls) - 1) // 2], walls[len(walls) // 2]
        low_us, high_us = (own_us if abs(one - own_us) < 1_000_000 else one for one in medians)
        return low_us, high_us


class EntryRecord(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """An entry put into a group's log. It replaces the entry of that index and all above it."""

    group: GroupId
    entry: Entry


class StateRecord(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """A group's term, vote ("" for none) and commit index.

    `commit` never exceeds the durable index. A node deletes a body file only after it has recorded
    the commit of the entry that ended the file's use. A restart applies up to `commit` without a
    leader, so neither the node nor `coterie wal verify` takes that file for lost.

    `floor` is the index of the configuration under which this node dropped an earlier replica.
    The entries it acknowledged are gone, so it must not vote under any configuration up to there.
    """

    group: GroupId
    term: int
    vote: NodeId
    commit: int
    floor: int = 0


class Snapshot(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Identifies a snapshot by its last entry, its size and its BLAKE2b-128 digest."""

    index: int
    term: int
    size: int
    digest: bytes


class Retained(msgspec.Struct, frozen=True):
    """A follower needs the group's entries after `index`, and any snapshot at that index."""

    group: GroupId
    index: int


class SnapshotRecord(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """A durable snapshot replaces the entries up to its index. Later entries are kept only if the
    log contained the snapshot's last entry (paper §7)."""

    group: GroupId
    snapshot: Snapshot


class DropRecord(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    """Drops a group's entries and snapshot. Term and vote are kept, so that a node that rejoins the
    group cannot vote twice in a term."""

    group: GroupId


Record: TypeAlias = EntryRecord | StateRecord | SnapshotRecord | DropRecord


class GroupState(msgspec.Struct, gc=False):
    """What a log holds of one group after a restart; `entries` are contiguous and follow the
    snapshot, or start at 1."""

    term: int = 0
    vote: NodeId = ""
    commit: int = 0
    entries: list[Entry] = []
    snapshot: Snapshot | None = None
    floor: int = 0

    @property
    def held(self) -> bool:
        """True if there is a replica, and not just the term and vote of a dropped one."""
        return bool(self.entries) or self.snapshot is not None


class Member(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A node name and the incarnation of its data directory.

    The votes and acknowledgements of incarnation `UNSEEN` do not count. Endpoints are ZeroMQ
    addresses, and `client_endpoint` is the advertised one.
    """

    node: NodeId
    incarnation: int
    voter: bool
    client_endpoint: str = ""
    peer_endpoint: str = ""
    publish_endpoint: str = ""


class Configuration(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The voters and learners of a group: the payload of a CONFIGURATION entry.

    `members` is sorted by node. `plugins` lists the (name, version) pairs every node needs.
    `removed` (group 0 only) lists recently removed (node, incarnation) pairs, which may not rejoin.
    """

    cluster: int
    members: tuple[Member, ...]
    plugins: tuple[tuple[str, int], ...] = ()
    removed: tuple[tuple[NodeId, int], ...] = ()
    initial_plugins: tuple[tuple[str, int], ...] = ()
    """In group 0 after an upgrade: the `plugins` that the cluster was created with."""
    keys: tuple[tuple[NodeId, str], ...] = ()
    """In group 0: the public key of each member that has its own, sorted by node. "" reserves the
    place of a member that must announce one, and may not use the cluster key for that."""
    joint: tuple[tuple[NodeId, ...], ...] = ()
    """During joint consensus, the old and the new voters. All of them are voters in `members`."""

    @property
    def voters(self) -> tuple[NodeId, ...]:
        return tuple(member.node for member in self.members if member.voter)

    def is_quorum(self, nodes: Container[NodeId]) -> bool:
        return all(
            2 * sum(voter in nodes for voter in voters) > len(voters)
            for voters in self.joint or (self.voters,)
        )


class Identity(msgspec.Struct, frozen=True, gc=False):
    """This node's identity. `cluster` is 0 until it joins one. `key` is its own public key."""

    cluster: int
    node: NodeId
    incarnation: int
    client_endpoint: str = ""
    peer_endpoint: str = ""
    publish_endpoint: str = ""
    key: str = ""
