"""Makes standard output and standard error escape all text that a command prints.

That includes pipes, which often end in a terminal. Raw values go to the streams' `buffer` and stay
exact, and JSON has escapes of its own.
"""

from __future__ import annotations

import codecs
import io
import sys
from collections.abc import Iterable
from typing import Any, TextIO

from ..terminal import LAYOUT, escaped


class EscapingStream:
    """A text stream that passes on no control character but a newline or a tab."""

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        self.unescaped.write(escaped(text, keep=LAYOUT))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)


def escape_output() -> None:
    """Replace both streams, for the rest of the process."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name == "ascii":
            # click would write UTF-8 too, but past our stream.
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
        if stream is not None and not isinstance(stream, EscapingStream):
            setattr(sys, name, EscapingStream(stream))


def unescaped(stream: TextIO | EscapingStream) -> TextIO:
    """The stream for a command's own cursor movements and colours."""
    return stream.unescaped if isinstance(stream, EscapingStream) else stream
