"""Lets the long texts of dead letters go to disk.

A traceback would take most of a dead letter's memory, and of every snapshot. So it moves to a
*note*: a second record, whose body is the text. A note is sealed, packed, read and repaired like a
message. The cause keeps only the start of the text, from which its label derives.

A rejection's cause repeats its reason, so one note has both, and the record's reason is empty.
"""

from __future__ import annotations

from msgspec.structs import replace

from ..messages import CAUSE_BYTES_MAX, FailureRow, Row, clip
from .causes import Cause
from .records import Record

NOTE_BIT = 1 << 63
"""A note has its dead letter's id, with this bit set."""

SAVING_MIN = 64
"""Fewer characters take no more memory than a note does."""


def split(dead: Record, cause: Cause) -> tuple[Record, Cause, Record | None]:
    """Return what remains of a new dead letter and its cause, and their note if they need one."""
    if cause.text == clip(dead.reason, CAUSE_BYTES_MAX):
        text, reason = dead.reason, ""
    else:
        text, reason = cause.text, dead.reason
    brief = cause.shortened()
    if len(dead.reason + cause.text) - len(reason + brief.text) < SAVING_MIN:
        return dead, cause, None
    note = Record(dead.id | NOTE_BIT, Row(text.encode()), at_us=0)
    return replace(dead, reason=reason), brief, note


def join(dead: Record, failure: FailureRow, note: Row | None) -> tuple[Record, FailureRow]:
    """Undo `split`. If the note was lost, the start of its text remains."""
    text = failure.text if note is None else note.body.decode()
    return (
        replace(dead, reason=dead.reason or text),
        replace(failure, text=clip(text, CAUSE_BYTES_MAX)),
    )
