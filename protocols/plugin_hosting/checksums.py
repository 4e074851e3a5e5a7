"""Notices when an edited third-party plugin gives its old entries another effect.

A restart replays the log through the code that is installed now. So the log also records what each
entry did, as checksums of the results and the state (`code_in_force.py`). A replica with other
code and other checksums stops the plugin, and keeps its journal for the previous code.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any, TypeAlias
from zlib import crc32

import msgspec

from ..plugin import Command, Failure, Internal, StateMachine
from .faults import HistoryChanged

CHECKSUMS = "/checksums"
"""The plugin name of a `Checksums` command."""

UNCHECKED_MAX = 4_096
STATE_BYTES_PER_ENTRY = 16_384
"""How much of a state is hashed on average."""
STATE_BYTES_MAX = 1 << 20
"""How much of a state is hashed at once."""
QUICK_ROWS = 1_000
"""`snapshot` copies all rows, which stalls the node. So it gets rare quickly beyond this many."""
BOUNDARY_ROWS_MAX = 10_000
"""A larger state is not hashed for a new term or configuration."""

ByField: TypeAlias = dict[int, int]
"""One checksum for the state, and one for each field of the results. Only those that both sides
have are compared, so a result can get a new field."""

_STATE = 0
_RESULTS = 1
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class Checksums(Internal, frozen=True, tag=0):
    """What the code with this fingerprint computed for the plugin's entries, by index."""

    plugin: str
    fingerprint: bytes
    entries: dict[int, ByField]


def checksums_of(command: Command) -> Checksums:
    encoded: Any = command.operations[0]
    return msgspec.msgpack.decode(encoded, type=Checksums)


class History:
    """What the installed code of one plugin has computed in one replica."""

    def __init__(self, fingerprint: bytes, logged_code: bytes = b"") -> None:
        self.fingerprint = fingerprint
        self.logged_code = logged_code
        self.results: int | None = None
        """A checksum of all results since the replicas last compared theirs, if we saw all."""
        self.current: ByField = {}
        self.unchecked: deque[tuple[int, ByField]] = deque(maxlen=UNCHECKED_MAX)
        """The applied entries whose `Checksums` are still to come."""
        self.state_due_at = 0
        self.appended = (0, 0)
        """The term and the applied index at which this node last appended `Checksums`."""

    def add_result(self, result: object) -> None:
        with suppress(Exception):  # An invalid result fails only its call.
            self._add(_RESULTS, result)

    def _add(self, field: int, value: Any) -> None:
        if isinstance(value, Failure):
            value = (None, value.code)  # Its text is for people.
        elif isinstance(value, msgspec.Struct):
            members = msgspec.structs.astuple(value)
            value = value.__struct_config__.tag
            for position, member in enumerate(members):
                self._add(crc32(_encode((value, position)), field), member)
        elif isinstance(value, list | tuple | dict):
            for item in sorted(value.items()) if isinstance(value, dict) else value:
                self._add(field, item)
            value = len(value)
        self.current[field] = crc32(_encode(value), self.current.get(field, 0))

    def add_state(self, index: int, machine: StateMachine, rows: int, is_boundary: bool) -> None:
        is_due = rows <= BOUNDARY_ROWS_MAX if is_boundary else index >= self.state_due_at
        if not is_due:
            return
        checksum = size = 0
        with suppress(Exception):  # The next real snapshot reports it.
            for chunk in machine.snapshot():
                checksum = crc32(chunk, checksum)
                size = size + len(chunk)
                if size >= STATE_BYTES_MAX:
                    break
            self.current[_STATE] = checksum
        # With powers of two, replicas choose the same entries wherever their replay began.
        interval = 1 << (size // STATE_BYTES_PER_ENTRY + (rows // QUICK_ROWS) ** 2).bit_length()
        self.state_due_at = (index // interval + 1) * interval

    def end_results(self) -> None:
        if self.results is not None and self.current:
            self.results = crc32(_encode(list(self.current.items())), self.results)

    def end_entry(self, index: int) -> None:
        if self.fingerprint:
            self.unchecked.append((index, self.current))
        self.current = {}

    def is_edited(self) -> bool:
        """Whether other code computed the last checksums."""
        return bool(self.fingerprint) and self.logged_code not in (b"", self.fingerprint)

    def has_unchecked_edit(self, index: int) -> bool:
        """Whether the next checksums may still show that the state at this entry is wrong."""
        return self.is_edited() and any(sums and at <= index for at, sums in self.unchecked)

    def compare(self, logged: Checksums) -> None:
        """Unchanged code is never refused here, because the leader may be the one that is wrong."""
        self.logged_code = logged.fingerprint
        last = max(logged.entries)
        while self.unchecked and self.unchecked[0][0] <= last:
            index, ours = self.unchecked.popleft()
            theirs = logged.entries.get(index, {})
            if self.is_edited() and any(ours[one] != theirs[one] for one in ours if one in theirs):
                raise HistoryChanged(
                    f"the previous code computed other results or another state at entry {index}"
                )
