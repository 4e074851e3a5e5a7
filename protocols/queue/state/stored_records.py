"""A `Record` as snapshots and body files have it.

Format 1 has no fields for three of its facts. Replicas of two releases must write the same bytes,
so they stay where that format has them:

| Fact | Stored as |
|---|---|
| `moved_to` | the row's `delay_us`, negated |
| `is_apart` | a `delay_us` of -1 |
| `suspicion` | the `reason` of a live record |
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import astuple, replace

from ..messages import Row
from .records import NO_SUSPICION, SPARED, SUSPECT, Record

_APART = -1
_REASONS = {
    NO_SUSPICION: "",
    SUSPECT: "its lease expired",
    SPARED: "its lease expired over the limit",
}
_SUSPICIONS = {reason: suspicion for suspicion, reason in _REASONS.items()}

_FIELDS = Record.__struct_fields__
_FORMAT_1_FIELDS, _STORED_FIELDS = _FIELDS.index("given_due_us"), _FIELDS.index("suspicion")


def stored_row(record: Record) -> Row:
    if record.is_apart or record.moved_to:
        return replace(record.row, delay_us=_APART if record.is_apart else -record.moved_to)
    return record.row


def stored_reason(record: Record) -> str:
    return _REASONS[record.suspicion] or record.reason


def stored(record: Record) -> tuple[Any, ...]:
    """The values to encode. They decode as a `Record`, which `restored` completes."""
    if record.suspicion or record.is_apart or record.moved_to:
        record = replace(record, row=stored_row(record), reason=stored_reason(record))
    has_later_facts = record.given_due_us or record.is_retried or record.is_redriven
    return astuple(record)[: _STORED_FIELDS if has_later_facts else _FORMAT_1_FIELDS]


def restored(record: Record, *, is_dead: bool) -> Record:
    if (code := record.row.delay_us) < 0:
        row, is_apart = replace(record.row, delay_us=0), code == _APART
        record = replace(record, row=row, is_apart=is_apart, moved_to=0 if is_apart else -code)
    if record.reason and not is_dead:
        record = replace(record, reason="", suspicion=_SUSPICIONS[record.reason])
    return record
