"""Catches up a peer that needs entries the leader no longer has in memory.

The leader first tries its WAL, then sends a snapshot in pieces small enough not to delay heartbeats
(paper §7). Only committed entries are sent from disk. Lost messages are retried at most once per
heartbeat response.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from ...records import Entry, GroupId, Snapshot
from .messages import AppendEntries, InstallSnapshot
from .retention import Retention
from .state.group import Group, Role
from .state.log import size
from .state.progress import NEVER, PROBE, QUERY, REPLICATE, STREAM, Progress, SnapshotTransfer
from .state.turn import DiskRead, EntriesRead, SnapshotRead, Turn

RequestSnapshot = Callable[[Group], None]
"""Asks for a new snapshot of a group, unless one is being saved."""


def has_room(group: Group, peer: Progress) -> bool:
    """Whether flow control allows another append. One may always be in flight."""
    if peer.state is not REPLICATE:
        return peer.state is PROBE
    settings, inflight = group.settings, peer.inflight
    return not inflight or (
        len(inflight) < settings.window_messages
        and peer.node_inflight.bytes < group.turn.window_bytes
    )


def send(group: Group, peer: Progress) -> None:
    """Send the next entries or snapshot piece to a peer whose next entry is not in memory."""
    if peer.sending is not None:
        _send_snapshot(group, peer, peer.sending)
        return
    if peer.needs_empty_append:
        _check_for_loss(group, peer)
    if peer.fetching == NEVER and has_room(group, peer):
        known = _term_before(group, peer) is not None
        first = peer.next if known else peer.next - 1
        settings = group.settings
        if reserve_read(group, EntriesRead(group.group, first)):
            group.turn.port.fetch(group.group, first, settings.append_bytes)
            peer.fetching = first


def _check_for_loss(group: Group, peer: Progress) -> None:
    """Send an empty append, since the peer may only be waiting for its disk. If the preceding term
    has left memory, probe from the last acknowledged index."""
    term = _term_before(group, peer)
    if term is None:
        peer.probe(peer.match + 1)
        return
    previous = peer.next - 1
    message = AppendEntries(
        group.group, group.term, previous, term, group.commit, group.reads.round, ()
    )
    peer.needs_empty_append = False
    peer.sent(previous, 0, group.reads.round)
    group.turn.port.send(peer.node, message)


def _term_before(group: Group, peer: Progress) -> int | None:
    """The term of the entry before `peer.next`, if it is known without a disk read."""
    index = peer.next - 1
    if index == 0:
        return 0
    if index == peer.known[0]:
        return peer.known[1]
    if group.snapshot is not None and index == group.snapshot.index:
        return group.snapshot.term
    return group.log.term_at(index)


def _send_entries(
    group: Group, peer: Progress, first: int, entries: Sequence[Entry], request: RequestSnapshot
) -> None:
    """Send entries read from disk. An empty result means that only a snapshot covers them."""
    if peer.next > group.log.base or first not in (peer.next, peer.next - 1):
        return  # the peer has moved on
    if not entries:
        _begin_snapshot(group, peer, request)
        return
    if first < peer.next:
        peer.known = (first, entries[0].term)
        entries = entries[1:]
    term = _term_before(group, peer)
    while entries and term is not None and has_room(group, peer):
        batch = tuple(entries[: group.settings.append_entries])
        entries = entries[len(batch) :]
        previous, last = batch[0].index - 1, batch[-1]
        message = AppendEntries(
            group.group, group.term, previous, term, group.commit, group.reads.round, batch
        )
        peer.sent(last.index, sum(map(size, batch)), group.reads.round)
        peer.known = (last.index, last.term)
        term = last.term
        group.turn.port.send(peer.node, message)


def _begin_snapshot(group: Group, peer: Progress, request: RequestSnapshot) -> None:
    snapshot = group.snapshot
    if snapshot is not None and snapshot.index >= peer.next:
        peer.begin_snapshot(snapshot)
    else:
        _wait_for_snapshot(group, peer, request)


def _wait_for_snapshot(group: Group, peer: Progress, request: RequestSnapshot) -> None:
    """Request a usable snapshot and pause the peer until a later heartbeat."""
    request(group)
    peer.pause(group.reads.round)


def _send_snapshot(group: Group, peer: Progress, sending: SnapshotTransfer) -> None:
    if not sending.sent and group.snapshot is not None and group.snapshot != sending.snapshot:
        sending = peer.sending = SnapshotTransfer(group.snapshot)  # no progress is lost
    snapshot, settings = sending.snapshot, group.settings
    if sending.state is QUERY:
        sending.queried()
        _send_piece(group, peer, sending, data=b"")
        return
    under_way = sending.sent - sending.received
    window = settings.snapshot_window_bytes
    if sending.state is not STREAM or sending.reading != NEVER or sending.sent >= snapshot.size:
        return
    key = SnapshotRead(group.group, sending.sent, snapshot.digest)
    if (not under_way or under_way < window) and reserve_read(group, key):
        group.turn.port.fetch_snapshot(group.group, snapshot, sending.sent, settings.piece_bytes)
        sending.reading = sending.sent


def _send_piece(group: Group, peer: Progress, sending: SnapshotTransfer, data: bytes) -> None:
    peer.append_round = group.reads.round
    piece = InstallSnapshot(
        group.group, group.term, group.reads.round, sending.snapshot, sending.sent, data
    )
    sending.sent += len(data)
    group.turn.port.send(peer.node, piece)


def _on_piece(
    group: Group,
    peer: Progress,
    sending: SnapshotTransfer,
    offset: int,
    data: bytes,
    request: RequestSnapshot,
) -> None:
    sending.reading = NEVER
    if data:
        if sending.sent == offset:
            _send_piece(group, peer, sending, data)
        return
    # The snapshot file was replaced by a newer one, or lost.
    peer.sending = None
    if group.snapshot is not None and group.snapshot != sending.snapshot:
        _begin_snapshot(group, peer, request)
    else:
        _wait_for_snapshot(group, peer, request)


def reserve_read(group: Group, key: DiskRead) -> bool:
    """Return False if the same disk read, or too many reads, are already pending."""
    pending = group.turn.disk_reads
    if key in pending or len(pending) >= group.settings.fetches:
        return False
    pending[key] = group.term
    return True


class Fetches:
    """Passes completed disk reads to the peers that wait for them."""

    def __init__(
        self, turn: Turn[Group], groups: Mapping[GroupId, Group], request: RequestSnapshot
    ) -> None:
        self.turn = turn
        self.groups = groups
        self.request = request
        self.retention = Retention(turn, groups)

    def on_fetched(self, number: GroupId, first: int, entries: Sequence[Entry]) -> None:
        group = self._finish_read(EntriesRead(number, first))
        if group is None:
            return
        usable = _committed(group, first, entries)
        for peer in group.peers.values():
            if peer.fetching == first:
                peer.fetching = NEVER
                _send_entries(group, peer, first, usable, self.request)
                if peer.sending is not None:
                    self.retention.followers[peer] = group

    def on_snapshot_fetched(
        self, number: GroupId, snapshot: Snapshot, offset: int, data: bytes
    ) -> None:
        group = self._finish_read(SnapshotRead(number, offset, snapshot.digest))
        if group is None:
            return
        for peer in group.peers.values():
            sending = peer.sending
            if sending is not None and (sending.snapshot, sending.reading) == (snapshot, offset):
                _on_piece(group, peer, sending, offset, data, self.request)

    def _finish_read(self, key: DiskRead) -> Group | None:
        """Complete a read. Return its group if we still lead it in the term of the read."""
        term, group = self.turn.disk_reads.pop(key), self.groups.get(key.group)
        if group is None or group.role is not Role.LEADER:
            return None
        group.leading.request_send()
        group.touch()
        return group if group.term == term else None


def _committed(group: Group, first: int, entries: Sequence[Entry]) -> Sequence[Entry]:
    """The prefix of `entries` that is contiguous from `first` and committed."""
    count = 0
    for entry in entries:
        if entry.index != first + count or entry.index > group.commit:
            break
        count += 1
    return entries[:count]
