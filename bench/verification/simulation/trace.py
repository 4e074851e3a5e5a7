"""The event trace. Events are formatted lazily, and tracing does not affect the run."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from ....bus.codec import Codec, PeerFrame, PublishFrame
from ....bus.frame import Kind, Malformed
from ....protocols.records import Entry
from .network import Frame
from .scheduler import Scheduler

ITEMS_SHOWN = 3
"""How many items of a sequence are printed."""

KINDS = (Kind.PEER, Kind.REQUEST, Kind.RESPONSE, Kind.NOTIFICATION, Kind.PUBLISH)


EVENTS_SHOWN = 60
"""How many of the last events a failure report shows."""


class Trace:
    """Keeps the latest events, and passes every event to `output` if there is one."""

    def __init__(
        self, scheduler: Scheduler, codec: Codec, output: Callable[[str], None] | None
    ) -> None:
        self._scheduler = scheduler
        self._codec = codec
        self._output = output
        self._recent: deque[tuple[float, str, str, Any]] = deque(maxlen=EVENTS_SHOWN)

    def note(self, kind: str, who: str, what: Any) -> None:
        event = (self._scheduler.now, kind, who, what)
        self._recent.append(event)
        if self._output is not None:
            self._output(_line(self._codec, *event))

    def recent(self) -> str:
        return "\n".join(_line(self._codec, *event) for event in self._recent)


def _line(codec: Codec, time: float, kind: str, who: str, what: Any) -> str:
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
    if isinstance(envelope, PeerFrame | PublishFrame):
        return f"{plugin} {_items(envelope.messages)}"
    return f"{plugin} {_value(envelope)}"


def _value(value: Any) -> str:
    if isinstance(value, bytes | bytearray | memoryview):
        return f"<{len(value)} bytes>"
    if isinstance(value, Entry):
        return f"{value.index}@{value.term}"
    if isinstance(value, msgspec.Struct):
        shown = [
            f"{name}={_value(getattr(value, name))}"
            for name, default in zip(value.__struct_fields__, _defaults(value), strict=True)
            if getattr(value, name) != default
        ]
        return f"{type(value).__name__}({' '.join(shown)})"
    if isinstance(value, list | tuple):
        return f"[{_items(value)}]"
    return repr(value)


def _defaults(value: msgspec.Struct) -> list[Any]:
    defaults = list(value.__struct_defaults__)
    return [msgspec.NODEFAULT] * (len(value.__struct_fields__) - len(defaults)) + defaults


def _items(values: Sequence[Any]) -> str:
    shown = ", ".join(map(_value, values[:ITEMS_SHOWN]))
    more = len(values) - ITEMS_SHOWN
    return f"{shown}, … {more} more" if more > 0 else shown
