"""Creates a new cluster from the data directories that survived the loss of a majority.

Each group continues from its most up-to-date copy, by Raft's rule: last term, then last index.
Entries beyond the commit index are applied too, because the leader may have acknowledged them.
Body files are assembled block by block from all survivors.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ...protocols.plugin import CONTROL, leader_command
from ...protocols.raft.settings import PARTITIONS
from ...protocols.records import COMMANDS, Configuration, Entry, GroupId
from ...protocols.replica.replica import Replica, Replicas
from ...protocols.replica.restoring import restore
from ...protocols.replica.snapshot import DamagedSnapshot, UnknownFormat
from ..config.configuration import Peer
from .jump import PARTITION_NUMBER_MAX
from .progress import Progress, silent
from .restore import BodiesOf, create_cluster, partition_count, place_partitions
from .saved_bodies import NewBodies, body_owners, read_blocks, replay
from .survivors import Copy, Survivor, node_directories
from .verify import LOG, blocks, read_lock


class CannotRecover(Exception):
    """The directories do not hold exactly one cluster with a known number of partitions."""


class Source(NamedTuple):
    """The copy that a group continues from, and its latest configuration."""

    copy: Copy
    configuration: Configuration


class RecoveryReport(NamedTuple):
    """`missing` lists the partitions that no survivor holds. They start empty. `lost_bodies`
    counts, by partition, the messages whose bodies no survivor holds."""

    survivors: list[Survivor]
    sources: dict[GroupId, Source]
    missing: list[GroupId]
    lost_bodies: dict[GroupId, int]

    def has_every_write(self, group: GroupId) -> bool:
        """True if a majority of the group's voters survived with all that they acknowledged.

        Half is too few, though it meets every majority. A configuration takes effect when it is
        appended, so the other half can commit as soon as it adds a voter or drops one of ours.
        """
        copy, configuration = self.sources[group]
        intact = {
            survivor.identity.node
            for survivor in self.survivors
            if survivor.votes_in(configuration)
            and not survivor.problems
            and survivor.dropped_at.get(group, 0) <= copy.last.index
        }
        return configuration.is_quorum(intact)


def recover_cluster(
    inputs: Sequence[Path],
    directory: Path,
    peers: Sequence[Peer],
    partitions: int | None = None,
    progress: Progress = silent,
    without: Sequence[str] = (),
) -> RecoveryReport:
    """Create a new subdirectory of `directory` for each peer. Raises `CannotRecover`, `InUse`,
    `ForeignLog` and the errors of `create_cluster`."""
    paths = {node.resolve(): node for path in inputs for node in node_directories(path)}.values()
    with contextlib.ExitStack() as locks:
        for path in paths:
            locks.enter_context(read_lock(path / LOG))
        progress("reading the logs", 0)
        survivors = [Survivor(path) for path in paths]
        _check_one_cluster(survivors)
        sources = _choose_sources(survivors)
        if CONTROL not in sources:
            problems = "".join(f"\n  {s.directory}: {p}" for s in survivors for p in s.problems)
            raise CannotRecover(
                "no directory holds a usable copy of group 0; give the data directories of the"
                f" surviving nodes, or restore a backup{problems}"
            )
        saved = sources[CONTROL].configuration
        salvage = _Salvage(survivors, progress)
        load = partial(_replay, sources, partitions, salvage)
        groups = create_cluster(directory, peers, saved, load, without)
    missing = [group for group in range(groups) if group not in sources]
    return RecoveryReport(survivors, sources, missing, salvage.lost)


def _check_one_cluster(survivors: Sequence[Survivor]) -> None:
    joined = [survivor for survivor in survivors if survivor.identity.cluster]
    if len({survivor.identity.cluster for survivor in joined}) > 1:
        found = "".join(
            f"\n  {survivor.directory}: cluster {survivor.identity.cluster:016x}"
            for survivor in joined
        )
        raise CannotRecover(
            "the directories belong to different clusters; give only those of the one that holds"
            f" your data (see 'coterie wal verify'){found}"
        )


def _choose_sources(survivors: Sequence[Survivor]) -> dict[GroupId, Source]:
    copies = [copy for survivor in survivors for copy in survivor.copies]
    copies.sort(key=lambda copy: (copy.group, -copy.last.term, -copy.last.index, -copy.commit))
    sources: dict[GroupId, Source] = {}
    for copy in copies:
        if copy.group in sources:
            continue
        try:
            sources[copy.group] = Source(copy, copy.verify())
        except (PermissionError, UnknownFormat):
            raise  # the data is intact, so do not settle for less
        except (DamagedSnapshot, OSError) as error:
            copy.survivor.problems.append(
                f"a snapshot of group {copy.group} is damaged or missing ({error}); its copy up to"
                f" entry {copy.last.index} is ignored"
            )
    return sources


def _unrecorded_count(sources: Mapping[GroupId, Source], given: int | None) -> int:
    """With a wrong count, clients would look for queues and keys in the wrong partitions."""
    highest = max(sources)
    if given is None and highest != CONTROL:
        raise CannotRecover(
            "no usable copy of group 0 records the number of partitions; give it as --partitions"
            f" ({PARTITIONS} unless the cluster was created with another)"
        )
    count = given or PARTITIONS
    if count < highest:
        raise CannotRecover(f"the survivors hold partition {highest}; correct --partitions")
    return count


class _Salvage:
    """Copies the survivors' body files. `lost` counts the bodies given up, by partition."""

    def __init__(self, survivors: Sequence[Survivor], progress: Progress) -> None:
        self._directories = [path for one in survivors for path in one.body_directories]
        self._progress = progress
        self.lost: dict[GroupId, int] = {}

    def copy(self, replica: Replica, plugin: str, term: int, bodies: NewBodies) -> None:
        """Write the files that a plugin's state needs and `bodies` lacks."""
        owner, group = body_owners(replica)[plugin], replica.group
        files = [(n, file) for n, file in owner.files_in_use().items() if file not in bodies]
        advance = self._progress(f"copying group {group}", sum(file.size for _, file in files))
        for number, file in files:
            found = read_blocks(self._directories, group, file)
            advance(file.size)
            if None not in found:
                bodies.write(file.number, b"".join(filter(None, found)))
                continue
            command, lost = owner.salvage_body_file(number, found)
            if lost:
                self.lost[group] = self.lost.get(group, 0) + lost
            payload = replica.codec.encode([leader_command(plugin, [command])])
            entry = Entry(replica.applied + 1, term, replica.time_us, COMMANDS, payload)
            _apply(replica, entry, bodies)


def _apply(replica: Replica, entry: Entry, bodies: NewBodies) -> None:
    for file, data in replay(replica, entry):
        bodies.write(file.number, data)


def _replay(
    sources: Mapping[GroupId, Source],
    given_count: int | None,
    salvage: _Salvage,
    replicas: Replicas,
    bodies_of: BodiesOf,
) -> Iterator[tuple[Replica, int]]:
    partitions = highest = 0
    for group, (copy, configuration) in sources.items():
        replica, bodies = replicas.make(group), bodies_of(group)
        if copy.file is not None:
            restore(replica, blocks(copy.file))
        for entry in copy.entries:
            _apply(replica, entry, bodies)
        bodies.keep(replica.body_files.live)
        for plugin in body_owners(replica):
            salvage.copy(replica, plugin, copy.last.term, bodies)
        if group == CONTROL:
            if not partition_count(replica):  # this copy ends before they were created
                count = _unrecorded_count(sources, given_count)
                place_partitions(replica, configuration.members, count)
            partitions = partition_count(replica)
            if given_count not in (None, partitions):
                raise CannotRecover(f"this cluster has {partitions} partitions; omit --partitions")
        if replica.number < PARTITION_NUMBER_MAX:  # Otherwise it is group 0's, from the clock.
            highest = max(highest, replica.number)
        yield replica, copy.last.term
    for group in range(1, partitions + 1):
        if group not in sources:
            replica = replicas.make(group)
            # Its own number is unknown. The highest one includes the jumps of earlier restores.
            replica.applied, replica.moment.number = 1, highest
            yield replica, 1
