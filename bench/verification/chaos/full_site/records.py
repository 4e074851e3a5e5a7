"""A third-party plugin that stores records, and sets no limit of its own."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from .....protocols.plugin import (
    GroupId,
    Moment,
    Operation,
    Query,
    Replicated,
    Result,
    StateMachine,
)
from .....protocols.replica.snapshot import cut
from .....protocols.traits import Returns, declare

PLUGIN = "records"

ENTRY_POINTS = f"[coterie.protocols]\n{PLUGIN} = coterie_records:Records\n"
MODULE = f"import {__name__} as base\nclass Records(base.Records): pass\n"
"""A node hashes all of its plugin's top-level package, which must not be all of coterie."""


class Found(Result, frozen=True, tag=0):
    """The size of the record, or 0 if there is none."""

    size: int


@declare(key="name", adds_state=True)
class Store(Operation, Returns[Found], frozen=True, tag=1):
    name: str
    value: bytes


@declare(key="name", adds_state=False)
class Drop(Operation, Returns[Found], frozen=True, tag=2):
    name: str


@declare(key="name")
class Find(Query, Returns[Found], frozen=True, tag=3):
    name: str


class RecordTable(StateMachine):
    def __init__(self) -> None:
        self._values: dict[str, bytes] = {}

    def apply(self, moment: Moment, operation: Any) -> Result:
        if isinstance(operation, Store):
            self._values[operation.name] = operation.value
        else:
            self._values.pop(operation.name, None)
        return self.query(moment, operation)

    def query(self, moment: Moment, query: Any) -> Result:
        return Found(len(self._values.get(query.name, b"")))

    def snapshot(self) -> Iterator[bytes]:
        """Copies the rows as the manual's example does."""
        return map(msgspec.msgpack.encode, cut(list(self._values.items())))

    def restore(self, chunk: bytes) -> None:
        self._values.update(msgspec.msgpack.decode(chunk))

    def size(self) -> int:
        return len(self._values)


class Records(Replicated):
    name = PLUGIN
    version = 1
    messages = (Found, Store, Drop, Find)
    placement = "partitioned"

    def machine(self, group: GroupId) -> RecordTable:
        return RecordTable()


def install(directory: Path) -> str:
    """Install the plugin for this process. Returns the PYTHONPATH that does so for the nodes."""
    info = directory / "coterie_records-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: coterie-records\nVersion: 1\n")
    (info / "entry_points.txt").write_text(ENTRY_POINTS)
    (directory / "coterie_records.py").write_text(MODULE)
    sys.path.append(str(directory))
    return os.pathsep.join(filter(None, [str(directory), os.environ.get("PYTHONPATH")]))
