"""Opens a data directory as a starting node does, but changes nothing.

It runs the node's own code on a disk that discards writes, so it refuses what a node refuses.
It also verifies the body files, which a node does only when it reads them.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from ...protocols.plugin import CONTROL
from ...protocols.plugin_hosting.replica_plugins import plugins_of
from ...protocols.raft.settings import Settings
from ...protocols.records import GroupId, GroupState
from ...protocols.replica.body_files import BodyFile
from ...protocols.replica.migrations import UnsupportedVersion
from ...protocols.replica.replica import Replica
from ...protocols.versions import check_support, is_removable
from .. import identity
from ..engine.assembly import assemble, versions_of
from ..plugins import installed, uses_external_store
from .bodies import BODIES
from .log import Log
from .progress import Progress, silent
from .read_only import ReadOnlyDisk, latest_configuration
from .restore import PluginsDiffer
from .saved_bodies import path_of, read_blocks, replay
from .snapshots import SnapshotStore
from .verify import LOG, SNAPSHOTS, read_lock


class LogLost(Exception):
    """The directory of a member has an empty log."""


class DamagedBodies(Exception):
    """Body files that the state needs are damaged or missing."""

    LISTED_MAX = 20

    def __init__(self, problems: list[str], total: int) -> None:
        lines = [f"{len(problems):,} of {total:,} files of message bodies cannot be read:"]
        lines += [f"  {problem}" for problem in problems[: self.LISTED_MAX]]
        if len(problems) > self.LISTED_MAX:
            lines.append(f"  and {len(problems) - self.LISTED_MAX:,} more")
        lines.append(
            "A node with peers copies missing files from them at its next start, so delete a"
            " damaged file if a peer's copy is intact. Without peers, restore a backup, or run"
            " 'coterie recover', which gives up only the unreadable bodies"
        )
        super().__init__("\n".join(lines))


class DirectoryReport(NamedTuple):
    """Warnings about what a node would do with the directory, and the body files verified."""

    warnings: list[str]
    body_files: int = 0
    body_bytes: int = 0


def dry_run(directory: Path, progress: Progress = silent) -> DirectoryReport:
    """Raises what `open_storage` raises, and `InUse`, `LogLost`, `DamagedSnapshot`,
    `DamagedBodies`, `PluginsDiffer`."""
    with read_lock(directory / LOG):
        named = identity.read(directory).node if (directory / identity.FILE).exists() else ""
        us = identity.load(directory, named)  # beside a log, this creates nothing
        log = Log(ReadOnlyDisk(directory / LOG), node=us.node, incarnation=us.incarnation)
        recovered = log.open()
        if log.fresh and us.cluster:
            raise LogLost("its log is empty; the node would rejoin as a learner and be refilled")
        snapshots = SnapshotStore(ReadOnlyDisk(directory / SNAPSHOTS))
        snapshots.clean({g: state.snapshot for g, state in recovered.items() if state.snapshot})
        configuration = latest_configuration(directory, recovered)
        plugins = installed(external=bool(configuration and uses_external_store(configuration)))
        if configuration is not None:
            if us.cluster not in (0, configuration.cluster):
                raise identity.UnreadableIdentity(
                    f"{identity.FILE} names cluster {us.cluster:016x}, but the log is that of"
                    f" cluster {configuration.cluster:016x}: move the directory away and start"
                    " again; the node then rejoins and copies the data from its peers"
                )
            if differ := check_support(versions_of(plugins), configuration.plugins):
                raise PluginsDiffer(differ.text)
        try:
            engine = assemble(us, plugins, Settings(), (), recovered, 0, snapshots.restore)
            needed = [
                (group, file)
                for group, replica in engine.replicas.items()
                if group != CONTROL
                for file in _needed_files(directory / BODIES, replica, recovered[group])
            ]
        except UnsupportedVersion as error:
            raise PluginsDiffer(str(error)) from None
        if stops := [stop for one in engine.replicas.values() for stop in plugins_of(one).faults()]:
            raise PluginsDiffer(str(stops[0]))
        _verify_bodies(directory / BODIES, needed, progress)
    warnings = [
        f"the plugin {name} is not installed here, so only the checksums of its data were verified"
        for name, _ in (configuration.plugins if configuration else ())
        if is_removable(name) and name not in dict(versions_of(plugins))
    ]
    if log.unclean and not identity.same_boot(directory):
        warnings.append(
            "the log was not synced (relaxed mode) before this machine started; a node here would"
            " set it aside and rejoin as a learner"
        )
    return DirectoryReport(warnings, len(needed), sum(file.size for _, file in needed))


def _needed_files(bodies: Path, replica: Replica, state: GroupState) -> list[BodyFile]:
    """The files of the state at the commit index, and at the end of the log, which may or may not
    be committed. A file that the log creates may be absent: the node writes it again."""
    live, absent = replica.body_files.live, set[int]()
    committed = dict(live)
    for entry in state.entries:
        if entry.index > replica.applied:
            for file, _ in replay(replica, entry):
                if not path_of(bodies, replica.group, file).exists():
                    absent.add(file.number)
            if entry.index == state.commit:
                committed = dict(live)
    return [file for number, file in sorted((committed | live).items()) if number not in absent]


def _verify_bodies(
    bodies: Path, needed: list[tuple[GroupId, BodyFile]], progress: Progress
) -> None:
    advance, problems = progress("verifying", sum(file.size for _, file in needed)), []
    for group, file in needed:
        path = path_of(bodies, group, file)
        if not path.exists():
            problems.append(f"{path} is missing")
        elif damaged := read_blocks([bodies], group, file).count(None):
            problems.append(f"{path} is damaged in {damaged} of {file.count} blocks")
        advance(file.size)
    if problems:
        raise DamagedBodies(problems, len(needed))
