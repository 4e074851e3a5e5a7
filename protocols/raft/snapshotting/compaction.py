"""Log compaction for one group. Only entries that are applied and durable leave memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ...records import Snapshot
from ..consensus.state.group import Group

LARGE_DIVISOR = 8
"""A snapshot is large above this part of `replay_bytes`."""


def trim(group: Group, tail_bytes: int) -> None:
    """Evict applied, durable entries from memory. Lagging peers get them from disk."""
    _trim(group, tail_bytes, group.disk.index)


def trim_replicated(group: Group, tail_bytes: int) -> None:
    """Evict what all peers and backups have, or the logs would grow and hold each value twice.

    A silent peer holds nothing back, because it can catch up from disk.
    """
    is_recent = group.turn.is_recent
    matches = [peer.match for peer in group.peers.values() if is_recent(peer.last_contact_beat)]
    backed_up = group.turn.backed_up.get(group.group, group.disk.index)
    _trim(group, tail_bytes, min([group.disk.index, backed_up, *matches]))


def _trim(group: Group, tail_bytes: int, limit: int) -> None:
    log = group.log
    log.trim(log.surplus(tail_bytes, min(group.replica.applied, limit)))
    configurations = group.configurations
    while len(configurations) > 1 and configurations[1].at <= log.base:
        del configurations[0]


def stream(
    group: Group, external: Iterable[bytes] = (), *, to_compare: bool = False
) -> Iterator[bytes]:
    """Encode the applied state as a snapshot stream."""
    applied = group.replica.applied
    term = group.log.term_at(applied)
    assert term is not None, (group.group, applied)
    found = (0, b"")
    for configured in group.configurations:
        if configured.at <= applied:
            found = (configured.at, configured.payload)
    return group.replica.snapshot(term, *found, external, to_compare=to_compare)


def is_due(group: Group) -> bool:
    """Whether the group has grown enough for a snapshot.

    All replicas count alike, so they usually snapshot at the same index. A new leader can then
    resume a transfer.
    """
    grown, settings, last = group.growth.bytes, group.settings, group.snapshot
    if last is not None and grown <= last.size:
        return False
    operations = group.replica.moment.number - group.growth.saved_number
    if operations > settings.snapshot_operations:
        return True
    # A large one waits for `ReplayBudget`, so that a busy group can use the idle ones' share.
    is_large = last is not None and last.size > settings.replay_bytes // LARGE_DIVISOR
    return grown > settings.snapshot_bytes and not is_large


def is_newer(group: Group, snapshot: Snapshot) -> bool:
    """Whether `snapshot` matches our log and is newer than the recorded snapshot."""
    held = snapshot.index <= group.commit or (group.log.term_at(snapshot.index) == snapshot.term)
    return held and (group.snapshot is None or snapshot.index > group.snapshot.index)
