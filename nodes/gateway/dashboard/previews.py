"""Shows the start of a message body or a cached value as text."""

from __future__ import annotations

import base64
import codecs

PREVIEW_BYTES = 2_048


def preview(data: bytes, size: int = PREVIEW_BYTES) -> tuple[str, bool]:
    """Return the start of `data`, and whether it is binary and therefore in base64."""
    start = data[:size]
    try:  # the preview may end inside a character
        return codecs.utf_8_decode(start, "strict", len(data) == len(start))[0], False
    except UnicodeDecodeError:
        return base64.b64encode(start).decode(), True
