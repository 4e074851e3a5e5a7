"""Raft's timeouts and limits. Times are in seconds and sizes in bytes."""

from __future__ import annotations

import math

import msgspec

MIB = 1 << 20

PARTITIONS, PARTITIONS_MAX = 12, 256

HEARTBEAT_S = 0.050

PEER_GRACE_S = 1.2
"""Outlasts a pause of a second. A hung leader is replaced within two, even after a split vote."""


class Settings(msgspec.Struct, frozen=True):
    """Settings of one node, normally the same on all nodes.

    - `partitions`: groups created at bootstrap besides group 0. With `partitions_required`, the
      node stops if its cluster has another count.
    - `return_s`: how long a preferred leader must be healthy to get its partition back.
    - `repair_s`: how long a member may be silent before its replicas move; 0 for ever.
    - `zone`, `avoids_leading`: this node's labels for the placement.
    - `election_timeout_*`: the range of the randomized timeout (paper §5.2). It doubles up to
      `election_doublings` times while elections fail.
    - `peer_grace_s`: how long a connected peer may be silent before it counts as dead
      (`detector.py`). 0 leaves that to the election timeout.
    - `bootstrap_s`: how long a majority of empty nodes waits for the others before it creates a
      cluster. With `bootstrap_all` it waits indefinitely.
    - `may_bootstrap`: without it, an empty node only joins.
    - `listens_first`: a node without peers waits for `listen_s` before it creates a cluster.
    - `finishes_upgrades`: raise the cluster version without waiting for the operator.
    - `reintroduce_s`: time without a leader after which a member announces itself again.
    - `restart_grace`: election timeouts that a restarted replica waits for unreachable voters
      (`vote_guard.py`). 0 turns the guard off.
    - `append_bytes`, `append_entries`: limits of one append.
    - `hedge_s`: how long an entry waits for its quorum before standbys get it too (`standby.py`).
      Groups that commit together wait longer. 0 sends every entry to all followers at once.
    - `standby_entries`, `standby_bytes`: limits of what is held back from a standby.
    - `follower_apply_bytes`: a follower applies entries after it has received and acknowledged
      this much, and at each heartbeat. 0 applies them at once.
    - `apply_operations`: what one turn applies for the groups that the node leads, and again for
      those that it follows. A commit takes several turns, so this bounds its delay under load.
    - `reading_s`: how long one turn serves the confirmed reads of one group.
    - `copy_entries`: the most entries that are rewritten in the WAL instead of snapshotted.
    - `promotion_entries`: the largest lag at which a learner is promoted.
    - `tail_bytes`: how much of each log stays in memory.
    - `replicated_tail_bytes`: the same, while no peer is known to need more. Small entries take
      about three times their size in memory.
    - `snapshot_bytes`, `snapshot_operations`: growth that triggers a snapshot, provided that
      the log grew by more than the size of the last one.
    - `replay_bytes`: the entries after all groups' snapshots may always take this much.
    - `save_pause_s`: delay before the next snapshot after a failed one.
    - `reclaim_s`, `reclaim_bytes`: how often a changed group is checked for a state that has
      shrunk, and the least that is worth a snapshot (`reclaim.py`).
    - `piece_bytes`, `piece_window`: size and number of snapshot pieces in flight to a peer, at the
      default heartbeat.
    - `incoming_snapshots`: snapshots received concurrently.
    - `transfer_silence_s`: how long either end of a snapshot transfer waits for the other, whose
      messages may be delayed on a slow link. After the sender's term, `incoming_idle_s` applies.
    - `digest_operations`: interval of state comparisons. It is part of the replicated state,
      so nodes with different values appear to diverge.
    """

    partitions: int = PARTITIONS
    partitions_required: bool = False
    return_s: float = 30.0
    repair_s: float = 300.0
    zone: str = ""
    avoids_leading: bool = False
    election_timeout_min_s: float = 0.150
    election_timeout_max_s: float = 0.300
    election_doublings: int = 4
    peer_grace_s: float = PEER_GRACE_S
    heartbeat_s: float = HEARTBEAT_S
    introduce_s: float = 0.200
    reintroduce_s: float = 1.0
    bootstrap_s: float = 30.0
    bootstrap_all: bool = False
    may_bootstrap: bool = True
    listens_first: bool = False
    finishes_upgrades: bool = False
    restart_grace: int = 3
    tick_s: float = 5.0
    entry_bytes: int = MIB
    append_bytes: int = MIB
    append_entries: int = 4_096
    hedge_s: float = 0.005
    standby_entries: int = 32
    standby_bytes: int = 32 * 1024
    follower_apply_bytes: int = 1024
    copy_entries: int = 4_096
    window_messages: int = 64
    window_bytes: int = 4 * MIB
    uncommitted_bytes: int = 16 * MIB
    waiting_reads: int = 65_536
    apply_operations: int = 1_024
    reading_s: float = 0.005
    promotion_entries: int = 64
    tail_bytes: int = 16 * MIB
    replicated_tail_bytes: int = MIB // 8
    snapshot_bytes: int = 64 * MIB
    snapshot_operations: int = 250_000
    replay_bytes: int = 48 * MIB
    save_pause_s: float = 5.0
    reclaim_s: float = 2.0
    reclaim_bytes: int = MIB
    piece_bytes: int = MIB // 4
    piece_window: int = 2
    incoming_snapshots: int = 2
    incoming_idle_s: float = 5.0
    transfer_silence_s: float = 60.0
    fetches: int = 8
    digest_operations: int = 100_000

    @property
    def time_step_us(self) -> int:
        """The most that log time advances in one turn, beside a rest.

        An idle leader has one turn per heartbeat and must still keep up with the clock.
        """
        return max(100_000, int(self.heartbeat_s * 2e6))

    @property
    def rest_beats(self) -> int:
        """The heartbeats that a node skips while all its groups hibernate.

        Without a grace, a follower relies on each of them. With one, the limit is that a silent
        leader is still noticed within the election timeout.
        """
        if self.peer_grace_s <= self.election_timeout_max_s:
            return 0
        beats = int(self.election_timeout_min_s / self.heartbeat_s + 1e-6)
        return max(0, min(beats, self.silence_beats // 2) - 1)

    @property
    def snapshot_window_bytes(self) -> int:
        """Snapshot bytes in flight to a peer.

        The window is small so as not to delay heartbeats, and therefore grows with their interval.
        """
        pieces = round(self.piece_window * max(1.0, self.heartbeat_s / HEARTBEAT_S))
        return min(pieces * self.piece_bytes, self.window_bytes)

    @property
    def listen_s(self) -> float:
        """How long an empty node without peers listens for an existing cluster.

        Twice the longest silence of a member, which may have followed this node until now.
        """
        silence_s = self.election_timeout_max_s + max(self.peer_grace_s, self.reintroduce_s)
        return 2 * silence_s if self.listens_first else 0.0

    def bootstrap_wait_s(self, configured: int) -> float:
        """The silence after which an empty node, one of `configured`, may create a cluster."""
        if configured == 1:
            return self.listen_s
        return math.inf if self.bootstrap_all else self.bootstrap_s

    @property
    def restart_grace_s(self) -> float:
        """How long a restarted replica waits for a voter that it has not heard from."""
        return self.restart_grace * self.election_timeout_max_s

    @property
    def longer_log_wait_s(self) -> float:
        """How long it waits for a silent voter that has shown a longer log."""
        return self.restart_grace_s * (1 << self.election_doublings)

    @property
    def silence_beats(self) -> int:
        """The longest election timeout, in heartbeats."""
        return math.ceil(self.election_timeout_max_s / self.heartbeat_s)
