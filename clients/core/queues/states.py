"""The two state machines of a stream: how it keeps in touch with its leader, and whether it has
received all that was leased to it. `Streams.on_event` follows these tables."""

from __future__ import annotations

from enum import Enum, StrEnum
from typing import Any

from ....protocols.common.transitions import Transition


class StreamState(Enum):
    POLLING = "It restates its credit in every keepalive"
    PARKING = "It has asked to be parked, and polls again unless the leader confirms that"
    PARKED = "It sends nothing. The leader wakes it when there are messages"
    DUE = "Its next keepalive renews the parking"
    RENEWING = "It awaits the response to that, and sends nothing"
    FORGOTTEN = "The leader may not know it, so its next keepalive parks it again"
    WAKING = "It needs to poll, but the leader may still have it parked"
    CLOSED = "Its subscription has ended. It releases what still arrives"


class DeliveryState(Enum):
    CURRENT = "Only what its credit allows can arrive"
    UNSURE = "More may be on its way, so it polls even without credit"
    MISSING = "Its next keepalive requests its leases again"


class Event(StrEnum):
    CHANGE = "change"
    POLL_SENT = "poll sent"
    PARK_SENT = "park sent"
    PARK_CONFIRMED = "park confirmed"
    TIMER = "timer"
    RECONNECT = "new leader or connection"
    CLOSE = "close"
    IN_TRANSIT = "delivery possible"
    LOSS = "loss"
    DRAINED = "nothing in transit"
    REFUSED = "credit refused"


POLLING, PARKING, PARKED, DUE, RENEWING, FORGOTTEN, WAKING, CLOSED = StreamState
CURRENT, UNSURE, MISSING = DeliveryState

ASLEEP = (PARKED, RENEWING)
"""The states without keepalives."""

_MAYBE_PARKED = (PARKING, PARKED, DUE, RENEWING, FORGOTTEN)

STREAM_TRANSITIONS = (
    Transition([POLLING, WAKING, FORGOTTEN], Event.PARK_SENT, [PARKING]),
    Transition([DUE], Event.PARK_SENT, [RENEWING]),
    Transition([PARKING, RENEWING], Event.PARK_CONFIRMED, [PARKED], "Only by the latest response"),
    Transition([PARKED], Event.TIMER, [DUE]),
    Transition([RENEWING], Event.TIMER, [WAKING], "The leader did not respond"),
    Transition(ASLEEP, Event.RECONNECT, [FORGOTTEN]),
    Transition(_MAYBE_PARKED, Event.CHANGE, [WAKING], "A caller, a message or a wake-up"),
    Transition([PARKING, DUE, FORGOTTEN, WAKING], Event.POLL_SENT, [POLLING]),
    Transition([POLLING, *_MAYBE_PARKED, WAKING], Event.CLOSE, [CLOSED]),
)

DELIVERY_TRANSITIONS = (
    Transition([CURRENT], Event.IN_TRANSIT, [UNSURE], "Credit ends, or the leader has sent more"),
    Transition([CURRENT, UNSURE], Event.LOSS, [MISSING], "A gap, a late delivery or a new leader"),
    Transition([MISSING], Event.POLL_SENT, [UNSURE]),
    Transition([MISSING], Event.PARK_SENT, [UNSURE]),
    Transition([UNSURE], Event.DRAINED, [CURRENT], "By a keepalive after the last credit"),
    Transition([UNSURE, MISSING], Event.REFUSED, [CURRENT], "The queue or the user is gone"),
)

NEXT: dict[tuple[Enum, str], Any] = {
    (source, row.event): row.targets[0]
    for row in (*STREAM_TRANSITIONS, *DELIVERY_TRANSITIONS)
    for source in row.sources
}
"""By state and event. Any other event leaves the state as it is."""
