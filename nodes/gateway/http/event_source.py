"""What a standard `EventSource` needs in order to reconnect (HTML standard, section 9.2).

It reconnects when a stream ends, but gives up for good on any status other than 200. So it gets a
transient error as a stream of one event. It reveals a reconnect only by sending back an event id.
"""

from __future__ import annotations

import base64
import codecs
from collections.abc import Iterator

import msgspec

EVENT_STREAM = "text/event-stream"

EVENT_ID = b"id: 1\n"
"""Every stream begins with it. No stream replays events, so there is no position to name."""

HEARTBEAT = b":\n\n"

STREAM_REQUESTS = ("GET /topic/", "GET /api/cache/watch?")

PART_BYTES = 12 << 10
"""A body is encoded in parts, because JSON can make it six times as large, and streams share only
the original. A multiple of 3, so that base64 pads only the last."""


def is_event_source(request: str) -> bool:
    """`request` has the request line and at least the Accept header."""
    return request.startswith(STREAM_REQUESTS) and EVENT_STREAM in request.lower()


def is_transient(status: int) -> bool:
    return status in (408, 429) or status >= 500


def error_event(body: object) -> bytes:
    return b"event: error\ndata: %b\n%b\n" % (msgspec.json.encode(body), EVENT_ID)


def data_event(fields: bytes, name: bytes, body: bytes | None) -> Iterator[bytes]:
    """Yield the parts of an event whose JSON has the encoded `fields`, and then the body as `name`.
    A body that is not UTF-8 is `name_base64` instead."""
    if body is None:
        yield b'data: {%b,"%b":null}\n\n' % (fields, name)
        return
    is_text = _is_text(body)
    decode = codecs.getincrementaldecoder("utf-8")().decode
    head = b'data: {%b,"%b":"' % (fields, name if is_text else name + b"_base64")
    for start in range(0, max(len(body), 1), PART_BYTES):
        part = body[start : start + PART_BYTES]
        part = msgspec.json.encode(decode(part))[1:-1] if is_text else base64.b64encode(part)
        tail = b'"}\n\n' if start + PART_BYTES >= len(body) else b""
        yield head + part + tail
        head = b""


def _is_text(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True
