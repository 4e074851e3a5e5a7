"""What a standard `EventSource` needs in order to reconnect (HTML standard, section 9.2).

It reconnects when a stream ends, but gives up for good on any status other than 200. So it gets a
transient error as a stream of one event. It reveals a reconnect only by sending back an event id.
"""

from __future__ import annotations

import msgspec

EVENT_STREAM = "text/event-stream"

EVENT_ID = b"id: 1\n"
"""Every stream begins with it. Topics store nothing, so there is no position to name."""


def is_event_source(request: str) -> bool:
    """`request` has the request line and at least the Accept header."""
    return request.startswith("GET /topic/") and EVENT_STREAM in request.lower()


def is_transient(status: int) -> bool:
    return status in (408, 429) or status >= 500


def error_event(body: object) -> bytes:
    return b"event: error\ndata: %b\n%b\n" % (msgspec.json.encode(body), EVENT_ID)
