"""Reads a data directory with the node's own code, without changing it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from ...protocols.plugin import CONTROL
from ...protocols.records import CONFIGURATION, Configuration, GroupId, GroupState
from .snapshots import file_name
from .verify import SNAPSHOTS, verify_snapshot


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

    def has_room(self, size: int) -> bool:
        return True

    def reserved_bytes(self) -> int:
        return 0

    def _discard(self, *arguments: object, **named: object) -> None:
        pass

    create = write = append = sync = refresh = rename = remove = _discard


def latest_configuration(
    directory: Path, recovered: Mapping[GroupId, GroupState]
) -> Configuration | None:
    """The latest configuration of group 0. Raises `DamagedSnapshot`, OSError."""
    state = recovered.get(CONTROL) or GroupState()
    payload = next((e.payload for e in reversed(state.entries) if e.kind == CONFIGURATION), b"")
    if not payload and state.snapshot is not None:
        file = directory / SNAPSHOTS / file_name(CONTROL, state.snapshot)
        payload = verify_snapshot(file).header.configuration
    return msgspec.msgpack.decode(payload, type=Configuration) if payload else None
