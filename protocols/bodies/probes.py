"""Notices when an operator puts back a body file whose repair has failed or lacks room.

A repair attempt reads the whole file and asks every member, which is too much to repeat often for
many files. A probe reads one lacking block from this node's own disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from ..plugin import FOREVER
from ..records import GroupId
from ..replica.body_files import BodyFile
from .store import Bodies, Wanted

PAUSE_S = 1.0
"""Between two passes over the files."""

READS_MAX = 16
"""Probes that read at the same time."""


class BodyProbes:
    """`on_found` gets a file whose lacking block has appeared."""

    def __init__(self, bodies: Bodies, on_found: Callable[[GroupId, Wanted], None]) -> None:
        self._bodies = bodies
        self._on_found = on_found
        self.deadline = FOREVER
        self._lacking: dict[tuple[GroupId, int], int] = {}
        """A block of each file, by group and number."""
        self._found: set[tuple[GroupId, int]] = set()
        self._left: list[tuple[GroupId, int]] = []
        self._reads = 0

    def is_watched(self, group: GroupId, file: BodyFile) -> bool:
        return (group, file.number) in self._lacking

    def was_found(self, group: GroupId, file: BodyFile) -> bool:
        return (group, file.number) in self._found

    def watch(self, group: GroupId, file: BodyFile, lacking: Iterable[int]) -> None:
        # Compaction leaves empty blocks, which show nothing.
        block = next((n for n in lacking if file.offset(n + 1) > file.offset(n)), None)
        if block is None:
            return
        self._lacking[group, file.number] = block
        if not self._reads:
            self.deadline = min(self.deadline, self._bodies.port.now() + PAUSE_S)

    def on_deadline(self) -> None:
        self.deadline = FOREVER
        self._left = list(self._lacking)
        self._read_some()

    def _read_some(self) -> None:
        while self._left and self._reads < READS_MAX:
            group, number = self._left.pop()
            wanted = self._bodies.wanted.get(group, {}).get(number)
            if wanted is None:
                del self._lacking[group, number]
                self._found.discard((group, number))
                continue
            block = self._lacking[group, number]
            start = wanted.file.offset(block)
            length = wanted.file.offset(block + 1) - start
            done = partial(self._on_read, group, wanted, block)
            self._reads += 1
            self._bodies.read_ranges(group, wanted.file, [(start, length)], done)
        if self._lacking and not self._reads:
            self.deadline = self._bodies.port.now() + PAUSE_S

    def _on_read(self, group: GroupId, wanted: Wanted, block: int, pieces: list[bytes]) -> None:
        self._reads -= 1
        data = b"".join(pieces)
        if data and wanted.file.is_intact(block, data):
            self._found.add((group, wanted.file.number))
            self._on_found(group, wanted)
        if not self._reads:
            self._read_some()
