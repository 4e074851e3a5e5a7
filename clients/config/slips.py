"""Warns of input that works, but may not be what its author meant."""

from __future__ import annotations

import inspect
import warnings

_LIBRARIES = (__name__.partition(".")[0], "asyncio", "contextlib")


class SlipWarning(RuntimeWarning):
    """Commands print it without a place in the source."""


def warn_of_slip(text: str) -> None:
    """Warn at the innermost line of the program, so call this on the caller's thread.

    Python remembers each text that it has shown. Leave out values, which may differ at each call.
    """
    frame, level = inspect.currentframe(), 1
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES:
        frame, level = frame.f_back, level + 1
    warnings.warn(text, SlipWarning, stacklevel=level)
