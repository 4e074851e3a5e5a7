"""What a client asked, when, and what it was told: the records of a history, and their file.

The law: a record is only what its process saw. `invoked` is read before the request is made and
`returned` after its answer was had, both from one clock that all processes share; whoever was told
nothing for sure says `unknown`.

A file holds one JSON object a line. A process writes a record when it asks (`unknown`) and again
when it knows more: the later line of the same process and number takes the place of the earlier.
So the file of a process that was killed is whole; only its last line may be cut.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal, TypeAlias

import msgspec

Outcome: TypeAlias = Literal["done", "refused", "unknown"]
"""`done`: it was carried out, and `result` is what came of it (also "no"). `refused`: it surely was
not and will not be. `unknown`: it may have been, or may be yet."""

Value: TypeAlias = bool | int | float | str | list[Any] | dict[str, Any] | None


class UnreadableHistory(ValueError):
    """A line is no record, or contradicts itself."""


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One operation. `number` counts the operations of a process; `key` is what it was done to.

    Times are integers of any one unit (nanoseconds in files). `returned` None: it has not.
    """

    process: str
    number: int
    key: str
    action: str
    arguments: dict[str, Value] = {}
    invoked: int
    returned: int | None = None
    outcome: Outcome = "unknown"
    result: Value = None

    @property
    def name(self) -> tuple[str, int]:
        """By which it is told from all others."""
        return self.process, self.number

    @property
    def until(self) -> int | None:
        """When it was over at the latest; None if nobody knows that it is."""
        return self.returned if self.outcome == "done" else None


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Record)


def encode(record: Record) -> bytes:
    """The record as a line of a file."""
    return _encoder.encode(record) + b"\n"


def decode(lines: Iterable[bytes]) -> list[Record]:
    """The records of a file, in the order in which they began. Raises `UnreadableHistory`."""
    found: dict[tuple[str, int], Record] = {}
    for place, line in enumerate(lines, 1):
        if not line.endswith(b"\n"):
            break  # its process was killed while it wrote
        try:
            record = _decoder.decode(line)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise UnreadableHistory(f"line {place} is no record: {error}") from error
        if record.returned is not None and record.returned < record.invoked:
            raise UnreadableHistory(f"line {place}: {record.name} returned before it was invoked")
        if record.returned is None and record.outcome == "done":
            raise UnreadableHistory(f"line {place}: {record.name} is done, but has not returned")
        found[record.name] = record
    return sorted(found.values(), key=lambda record: (record.invoked, record.name))


def by_key(records: Iterable[Record]) -> dict[str, list[Record]]:
    """The records of each key: what is right for every key alone is right for all together
    (Herlihy & Wing 1990, locality)."""
    found: dict[str, list[Record]] = {}
    for record in records:
        found.setdefault(record.key, []).append(record)
    return found
