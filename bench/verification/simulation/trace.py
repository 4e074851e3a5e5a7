"""The event trace. Events are formatted lazily, and tracing does not affect the run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from ....bus.codec import Codec, PeerFrame, Publish
from ....bus.frame import Kind, Malformed
from ....protocols.records import Entry
from .node import Frame

ITEMS_TOLD = 3
"""How many items of a sequence are printed."""

KINDS = (Kind.PEER, Kind.ASK, Kind.ANSWER, Kind.TELL, Kind.PUBLISH)


def line(codec: Codec, time: float, kind: str, who: str, what: Any) -> str:
    """Format an event. For a frame, `what` is (sender, frame)."""
    if kind != "frame":
        return f"{time:12.6f} {kind:8} {who:8} {what}"
    sender, frame = what
    return f"{time:12.6f} {kind:8} {who:8} <- {sender:8} {_frame(codec, frame)}"


def _frame(codec: Codec, frame: Any) -> str:
    if isinstance(frame, Frame):
        plugin, envelope = frame.plugin, frame.envelope
    else:
        try:
            plugin, _, envelope = codec.decode(frame, 0, KINDS, first_contact=True)
        except Malformed as malformed:
            return f"{len(frame)} bytes: {malformed.reason}"
    if isinstance(envelope, PeerFrame | Publish):
        return f"{plugin} {_items(envelope.messages)}"
    return f"{plugin} {_value(envelope)}"


def _value(value: Any) -> str:
    if isinstance(value, bytes | bytearray | memoryview):
        return f"<{len(value)} bytes>"
    if isinstance(value, Entry):
        return f"{value.index}@{value.term}"
    if isinstance(value, msgspec.Struct):
        told = [
            f"{name}={_value(getattr(value, name))}"
            for name, default in zip(value.__struct_fields__, _defaults(value), strict=True)
            if getattr(value, name) != default
        ]
        return f"{type(value).__name__}({' '.join(told)})"
    if isinstance(value, list | tuple):
        return f"[{_items(value)}]"
    return repr(value)


def _defaults(value: msgspec.Struct) -> list[Any]:
    defaults = list(value.__struct_defaults__)
    return [msgspec.NODEFAULT] * (len(value.__struct_fields__) - len(defaults)) + defaults


def _items(values: Sequence[Any]) -> str:
    told = ", ".join(map(_value, values[:ITEMS_TOLD]))
    more = len(values) - ITEMS_TOLD
    return f"{told}, … {more} more" if more > 0 else told
