"""How the records of each state are packed. Only sealed ones are.

A packed record is still charged for its entries in the indexes of its `MessageStore`.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import astuple

from ..records import MESSAGE_BYTES, RECORD_BYTES, Record, SealedRecord, SealedRow, text_memory
from .pages import Packing

KEY_BYTES, DEADLINE_BYTES, SUSPECT_BYTES = 10, 18, 56
"""Measured memory of an entry in `ready_times` or `dead_order`; in `order` or a `Schedule`; and
in `suspects`."""

_decode_sealed = msgspec.msgpack.Decoder(SealedRecord).decode


def _decode(encoded: msgspec.Raw) -> Record:
    return Record(*astuple(_decode_sealed(encoded)))


def _waiting_saving(record: Record) -> int:
    row = record.row
    if type(row) is not SealedRow:
        return 0
    indexes = KEY_BYTES + (SUSPECT_BYTES if record.suspicion else DEADLINE_BYTES)
    if row.ttl_us:
        indexes += DEADLINE_BYTES
    return RECORD_BYTES + MESSAGE_BYTES + len(row.group) - indexes


def _delayed_saving(record: Record) -> int:
    if type(record.row) is not SealedRow:
        return 0
    return RECORD_BYTES + MESSAGE_BYTES + len(record.row.group) - DEADLINE_BYTES


def _dead_saving(record: Record) -> int:
    if type(record.row) is not SealedRow:
        return 0
    texts = len(record.row.group) + text_memory(record.reason)
    return RECORD_BYTES + MESSAGE_BYTES + texts - KEY_BYTES


def _note_saving(record: Record) -> int:
    return RECORD_BYTES + MESSAGE_BYTES if type(record.row) is SealedRow else 0


WAITING = Packing(_decode, _waiting_saving, page_entries=32)
DELAYED = Packing(_decode, _delayed_saving, page_entries=32)
DEAD = Packing(_decode, _dead_saving, page_entries=64)  # they are seldom read
NOTES = Packing(_decode, _note_saving, page_entries=128)
