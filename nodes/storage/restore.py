"""Creates the data directories of a new cluster from a backup or other saved state.

The cluster gets a new id and new incarnations, so it ignores the old nodes and clients. Operation
numbers jump ahead, so tokens, leases and versions issued after the backup are not reused. No node
can start until all directories are complete.
"""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import BinaryIO, TypeAlias

import msgspec

from ...protocols.hooks import MachineHooks, hook
from ...protocols.placement.balance import place_evenly
from ...protocols.placement.machine import PlacementTable
from ...protocols.placement.messages import CreatePartitions
from ...protocols.placement.plugin import REPLICATION
from ...protocols.plugin import CONTROL, GroupId, Moment, Plugin
from ...protocols.raft.consensus.membership import encode
from ...protocols.records import (
    VOTERS_MAX,
    Configuration,
    Identity,
    Member,
    NodeId,
    Record,
    Snapshot,
    SnapshotRecord,
    StateRecord,
)
from ...protocols.replica.migrations import UnsupportedVersion
from ...protocols.replica.replica import SESSIONS, Replica, Replicas
from ...protocols.replica.restoring import restore
from ...protocols.session.machine import SessionTable
from ...protocols.versions import (
    Versions,
    check_support,
    is_removable,
    removals,
    stage_of,
    with_stage,
)
from .. import identity
from ..config.configuration import Peer
from ..engine.assembly import replicas_of, versions_of
from ..files import sync_directory
from ..plugins import installed, uses_external_store
from . import backup
from .data_directory import LOG, SNAPSHOTS
from .disk import FileDisk
from .jump import Jump
from .log import Log
from .progress import Progress, silent
from .saved_bodies import NewBodies, PieceJoiner, replay
from .snapshots import SnapshotStore, new_digest
from .verify import BackupReport, verify_backup

BodiesOf: TypeAlias = Callable[[GroupId], NewBodies]

Load: TypeAlias = Callable[[Replicas, BodiesOf], Iterable[tuple[Replica, int]]]
"""Yields each group's replica and last term, group 0 first, after writing its body files."""


class PluginsDiffer(Exception):
    """The installed plugins cannot read the saved state."""


class Node:
    """A data directory being restored. Its log starts with `records`."""

    def __init__(self, directory: Path, member: Member) -> None:
        directory.mkdir(mode=0o700, parents=True)
        (directory / identity.RESTORING).touch()
        sync_directory(directory)
        self.directory = directory
        self.member = member
        self.records: list[Record] = []
        disk = FileDisk(directory / SNAPSHOTS, reserve_bytes=0, hold=False)
        self.snapshots = SnapshotStore(disk)

    def write_log(self) -> None:
        disk = FileDisk(self.directory / LOG, reserve_bytes=0)
        try:
            log = Log(disk, node=self.member.node, incarnation=self.member.incarnation)
            log.open()
            log.write(log.encode(self.records))
            log.close()
        finally:
            disk.close()


def restore_backup(
    path: Path,
    directory: Path,
    peers: Sequence[Peer],
    progress: Progress = silent,
    without: Sequence[str] = (),
) -> BackupReport:
    """Create a new subdirectory of `directory` for each peer. Raises `DamagedSnapshot`,
    `PluginsDiffer`, `DiskError`, OSError."""
    found = verify_backup(path, progress)
    with open(path, "rb") as saved:
        load = partial(load_backup, saved, found, progress=progress)
        create_cluster(directory, peers, found.configuration, load, without)
    return found


def load_backup(
    saved: BinaryIO,
    found: BackupReport,
    replicas: Replicas,
    bodies_of: BodiesOf,
    progress: Progress = silent,
) -> Iterator[tuple[Replica, int]]:
    """Rebuild each group of a verified backup from its snapshot, and then its entries."""
    # Body files count twice, because they are read back.
    advance = progress("restoring", found.size + found.body_bytes)
    entries = backup.read_entries(saved, advance)
    for group, pieces in groupby(backup.read(saved, advance), itemgetter(0)):
        replica, bodies = replicas.make(group), bodies_of(group)
        header = restore(replica, (piece for _, piece in pieces), PieceJoiner(bodies.write).add)
        for _, entry in islice(entries, found.ends[group] - header.index):
            for file, data in replay(replica, entry):
                bodies.write(file.number, data)
        bodies.keep(replica.body_files.live)
        for file in replica.body_files.live.values():
            if not bodies.is_intact(file):
                text = f"body file {file.number} of group {group} is missing or damaged"
                raise backup.DamagedBackup(text)
            advance(file.size)
        yield replica, replica.term


def create_cluster(
    directory: Path,
    peers: Sequence[Peer],
    old: Configuration,
    load: Load,
    without: Sequence[str] = (),
) -> int:
    """Write the node directories and return the number of groups. Raises `PluginsDiffer`,
    `DiskError`, OSError."""
    plugins, ours = _choose_plugins(old, without)
    members = [
        Member(peer.name, identity.draw_incarnation(), number < VOTERS_MAX, *peer[1:])
        for number, peer in enumerate(peers)
    ]
    initial = Configuration(secrets.randbits(64) or 1, tuple(members), ours)
    nodes: dict[NodeId, Node] = {}
    replicas = replicas_of(plugins, committed=old.plugins)
    try:
        for member in members:
            nodes[member.node] = Node(directory / member.node, member)
        groups = _restore_groups(load, replicas, initial, nodes)
        for node in nodes.values():
            node.write_log()
        for name, node in nodes.items():
            of = Identity(initial.cluster, name, node.member.incarnation)
            identity.save(node.directory, of)
        for node in nodes.values():
            (node.directory / identity.RESTORING).unlink()
            sync_directory(node.directory)
    except BaseException as error:
        for node in nodes.values():
            shutil.rmtree(node.directory)
        if isinstance(error, UnsupportedVersion):  # a partition is newer than group 0
            raise PluginsDiffer(str(error)) from None
        raise
    return groups


def _choose_plugins(old: Configuration, without: Sequence[str]) -> tuple[list[Plugin], Versions]:
    """The new cluster's plugins and versions. One that the old cluster never had starts empty."""
    saved, removed = dict(old.plugins), removals(old.plugins)
    left_out = [*filter(is_removable, without), *(name for name in removed if name not in saved)]
    plugins = [p for p in installed(external=uses_external_store(old)) if p.name not in left_out]
    ours, needed = versions_of(plugins), tuple(p for p in old.plugins if p[0] not in left_out)
    for name, version in needed:
        if is_removable(name) and name not in dict(ours):
            raise PluginsDiffer(
                f"this node lacks {name} {version}: install that plugin, or leave out its data"
                f" with --without-plugin {name}"
            )
    if differ := check_support(ours, needed):
        raise PluginsDiffer(differ.text)
    for name, count in removed.items():  # A partition may have been saved before the removal.
        ours = with_stage(ours, name, stage_of(ours, name)._replace(removals=count))
    return plugins, ours


def _restore_groups(
    load: Load, replicas: Replicas, initial: Configuration, nodes: Mapping[NodeId, Node]
) -> int:
    table = PlacementTable()
    jump = Jump()
    groups = 0

    def bodies_of(group: GroupId) -> NewBodies:
        members = table.initial_configuration(group, initial.cluster).members if group else ()
        return NewBodies(group, [nodes[member.node].directory for member in members])

    for replica, term in load(replicas, bodies_of):
        group = replica.group
        replica.set_versions(initial.plugins)
        replica.hosting.load()
        replica.moment.number = jump.number_after(replica)
        replica.schedule_digest()
        if group == CONTROL:
            table = place_partitions(replica, initial.members, partition_count(replica))
            _detach_sessions(replica)
            configuration = initial
        else:
            configuration = table.initial_configuration(group, initial.cluster)
        for machine in replica.machines.values():
            hook(machine, MachineHooks.on_new_cluster)()
        stream = replica.snapshot(term, replica.applied, encode(configuration))
        holders = [nodes[member.node] for member in configuration.members]
        _store_snapshot(group, replica.applied, term, stream, holders)
        groups += 1
    if groups != 1 + len(table.groups):  # nodes would bootstrap missing ones empty
        raise backup.DamagedBackup("partitions are missing")
    return groups


def partition_count(control: Replica) -> int:
    table = control.machines["placement"]
    assert isinstance(table, PlacementTable)
    return len(table.groups)


def place_partitions(
    replica: Replica, members: tuple[Member, ...], partitions: int
) -> PlacementTable:
    """Place the partitions on the new nodes, as at bootstrap."""
    names = tuple(member.node for member in members)
    table = replica.machines["placement"] = PlacementTable()
    placement = place_evenly(names, partitions, REPLICATION)
    table.apply(Moment(), CreatePartitions(REPLICATION, members, placement))
    return table


def _detach_sessions(replica: Replica) -> None:
    """Detach sessions from their clients, whose state is newer, so that they expire."""
    sessions = replica.machines[SESSIONS]
    assert isinstance(sessions, SessionTable)
    for number, session in list(sessions.sessions.items()):
        client = secrets.randbits(63) | 1
        sessions.sessions[number] = msgspec.structs.replace(session, client=client)
        replica.windows[number].client = client


def _store_snapshot(
    group: GroupId, index: int, term: int, stream: Iterable[bytes], nodes: Sequence[Node]
) -> None:
    """Store a snapshot on each of these nodes."""
    names = [node.snapshots.new_name(group) for node in nodes]
    for node, name in zip(nodes, names, strict=True):
        node.snapshots.begin(name)
    digest, size = new_digest(), 0
    for item in stream:
        digest.update(item)
        size += len(item)
        for node, name in zip(nodes, names, strict=True):
            node.snapshots.append(name, item, sync=False)
    snapshot = Snapshot(index, term, size, digest.digest())
    for node, name in zip(nodes, names, strict=True):
        node.snapshots.finish(name, group, snapshot, None)
        node.records += [StateRecord(group, term, "", index), SnapshotRecord(group, snapshot)]
