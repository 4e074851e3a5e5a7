"""Escapes the characters with which a user's text could command a terminal.

Names, bodies and error texts come from other programs. Commands escape all their text in the output
stream, the library its log lines in a filter, and its errors in their base class. So no single
`echo`, `warning` or `raise` can forget it.
"""

from __future__ import annotations

import logging
import re

CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""Characters that command a terminal, break a line or reorder it."""

LAYOUT = "\n\t"
"""The controls that our own text uses."""

LOGGERS = ("", ".celery", ".channels", ".client", ".django", ".dns", ".flask", ".workers")
"""The library's loggers, below `coterie`. A logger's filter does not apply to its children."""


def escaped(text: str, keep: str = "") -> str:
    """Replace control characters, except those in `keep`, with backslash escapes."""
    return CONTROLS.sub(lambda c: c[0] if c[0] in keep else ascii(c[0])[1:-1], text)


def escape_logs() -> None:
    for suffix in LOGGERS:
        logging.getLogger(f"coterie{suffix}").addFilter(_escape_record)


def _escape_record(record: logging.LogRecord) -> bool:
    """Leaves a harmless record as it is, because error trackers group records by `msg`."""
    try:
        message = record.getMessage()
    except Exception:  # The handler reports that, without failing the caller.
        return True
    if (safe := escaped(message, keep=LAYOUT)) != message:
        record.msg, record.args = safe, ()
    if record.exc_info:
        traceback = logging.Formatter().formatException(record.exc_info)
        if (safe := escaped(traceback, keep=LAYOUT)) != traceback:
            record.exc_text = safe
    return True
