"""Opens a data directory as a starting node does, but changes nothing.

It runs the node's own code on a disk that discards writes, so it refuses what a node refuses.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from ...protocols.migrations import UnsupportedVersion
from ...protocols.plugin import CONTROL
from ...protocols.raft.settings import Settings
from ...protocols.records import CONFIGURATION, Configuration, GroupId, GroupState
from ...protocols.versions import check_support
from .. import identity
from ..engine.assembly import assemble, versions_of
from ..plugins import installed
from .log import Log
from .restore import PluginsDiffer
from .snapshots import SnapshotStore, file_name
from .verify import LOG, SNAPSHOTS, read_lock, uses_external_store, verify_snapshot


class LogLost(Exception):
    """The directory of a member has an empty log."""


class ReadOnlyDisk:
    """A `Disk` that discards every change."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def names(self) -> list[str]:
        return sorted(os.listdir(self._directory)) if self._directory.exists() else []

    def read(self, name: str) -> bytes:
        return (self._directory / name).read_bytes()

    def read_at(self, name: str, offset: int, size: int) -> bytes:
        with open(self._directory / name, "rb") as file:
            return os.pread(file.fileno(), size, offset)

    def _discard(self, *arguments: object, **named: object) -> None:
        pass

    create = write = append = sync = refresh = rename = remove = _discard


def dry_run(directory: Path) -> list[str]:
    """Return warnings about what a node would do with the directory.

    Raises what `open_storage` raises, and `InUse`, `LogLost`, `DamagedSnapshot`, `PluginsDiffer`.
    """
    with read_lock(directory / LOG):
        named = identity.read(directory).node if (directory / identity.FILE).exists() else ""
        us = identity.load(directory, named)  # beside a log, this creates nothing
        log = Log(ReadOnlyDisk(directory / LOG), node=us.node, incarnation=us.incarnation)
        recovered = log.open()
        if log.fresh and us.cluster:
            raise LogLost("its log is empty; the node would rejoin as a learner and be refilled")
        snapshots = SnapshotStore(ReadOnlyDisk(directory / SNAPSHOTS))
        snapshots.clean({g: state.snapshot for g, state in recovered.items() if state.snapshot})
        configuration = _configuration(directory, recovered)
        plugins = installed(external=bool(configuration and uses_external_store(configuration)))
        if configuration is not None:
            if us.cluster not in (0, configuration.cluster):
                raise identity.UnreadableIdentity(
                    f"{identity.FILE} names cluster {us.cluster:016x}, but the log is that of"
                    f" cluster {configuration.cluster:016x}: move the directory away and start"
                    " again; the node then rejoins and copies the data from its peers"
                )
            # First, because the data of a missing plugin would look damaged.
            if differ := check_support(versions_of(plugins), configuration.plugins):
                raise PluginsDiffer(differ.text)
        try:
            assemble(us, plugins, Settings(), (), recovered, 0, snapshots.restore)
        except UnsupportedVersion as error:
            raise PluginsDiffer(str(error)) from None
    if log.unclean and not identity.same_boot(directory):
        return [
            "the log was not synced (relaxed mode) before this machine started; a node here would"
            " set it aside and rejoin as a learner"
        ]
    return []


def _configuration(
    directory: Path, recovered: Mapping[GroupId, GroupState]
) -> Configuration | None:
    """The latest configuration of group 0."""
    state = recovered.get(CONTROL) or GroupState()
    payload = next((e.payload for e in reversed(state.entries) if e.kind == CONFIGURATION), b"")
    if not payload and state.snapshot is not None:
        file = directory / SNAPSHOTS / file_name(CONTROL, state.snapshot)
        payload = verify_snapshot(file).header.configuration
    return msgspec.msgpack.decode(payload, type=Configuration) if payload else None
