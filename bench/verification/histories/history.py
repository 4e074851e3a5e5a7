"""History records and their file format.

`invoked` is read before the request and `returned` after the response, from a clock that all
processes share.

A file has one JSON object per line. A process writes a record as `unknown` at invocation and again
when it knows more; the later line wins. The file of a killed process is therefore complete, except
that its last line may be truncated.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal, TypeAlias

import msgspec

Outcome: TypeAlias = Literal["done", "refused", "unknown"]
"""`done`: executed, with a `result` that may be negative. `refused`: never takes effect. `unknown`:
may have taken effect, or may yet."""

Value: TypeAlias = bool | int | float | str | list[Any] | dict[str, Any] | None


class UnreadableHistory(ValueError):
    """A line is malformed or inconsistent."""


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One operation on `key`, numbered per process. Times are in any one unit (nanoseconds in
    files). `returned` is None until the operation returns."""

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
        """The record's unique id."""
        return self.process, self.number

    @property
    def until(self) -> int | None:
        """The latest time at which it took effect, or None if that is unknown."""
        return self.returned if self.outcome == "done" else None


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Record)


def encode(record: Record) -> bytes:
    return _encoder.encode(record) + b"\n"


def decode(lines: Iterable[bytes]) -> list[Record]:
    """Parse a file into records in invocation order. Raises `UnreadableHistory`."""
    found: dict[tuple[str, int], Record] = {}
    for place, line in enumerate(lines, 1):
        if not line.endswith(b"\n"):
            break  # the process was killed while writing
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
    """Group records by key. Linearizability is local (Herlihy & Wing 1990), so keys can be checked
    separately."""
    found: dict[str, list[Record]] = {}
    for record in records:
        found.setdefault(record.key, []).append(record)
    return found
