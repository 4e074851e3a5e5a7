"""Splits standard input into lines as it arrives, for `queue put --lines`.

The input is text, as in `input_files.py`. Each line that is not blank becomes a message in UTF-8.
"""

from __future__ import annotations

import codecs
import itertools
import os
from collections.abc import Iterator

from ..config.input_files import NOT_TEXT, encoding_of
from .common import INPUT_BYTES_MAX, WrongUsage, check_input_size, standard_input

READ_BYTES = 1 << 16
BLANK = " \t\x1a"
"""With Ctrl-Z, which Windows's `copy` appends to a text file."""


def input_lines() -> Iterator[bytes | None]:
    """Yield the lines of standard input, and None before each read that may block."""
    number, unfinished = 0, ""
    for text in _decoded_input():
        *lines, unfinished = (unfinished + text).split("\n")
        for line in lines:
            number += 1
            if body := _body_of(line, number):
                yield body
        yield None
        if len(unfinished) > INPUT_BYTES_MAX:  # Refuse it before it fills the memory.
            _body_of(unfinished, number + 1)
            unfinished = unfinished[: INPUT_BYTES_MAX + len("\ufeff")]  # the rest is line ends
    if body := _body_of(unfinished, number + 1):
        yield body


def _decoded_input() -> Iterator[str]:
    """Yield the text as it arrives. An invalid byte of UTF-8 becomes a surrogate, for its line to
    report."""
    descriptor = standard_input().fileno()
    head = os.read(descriptor, 1)  # A pipe may deliver the byte order mark byte by byte.
    if not head:
        return
    head += os.read(descriptor, 1)
    chunks = itertools.chain([head], iter(lambda: os.read(descriptor, READ_BYTES), b""))
    try:
        yield from codecs.iterdecode(chunks, encoding_of(head), "surrogateescape")
    except UnicodeError:
        raise WrongUsage(f"standard input {NOT_TEXT}") from None


def _body_of(line: str, number: int) -> bytes:
    """Return a line's message, or nothing for a blank line."""
    place = f"line {number} of standard input"
    line = line.rstrip("\r").removeprefix("\ufeff")  # Joined files have several byte order marks.
    try:
        body = line.encode()
    except UnicodeError:
        raise WrongUsage(f"{place} {NOT_TEXT}") from None
    if "\0" in line:
        raise WrongUsage(f"{place} {NOT_TEXT}")
    if "\r" in line:
        raise WrongUsage(f"{place} has a carriage return inside; end each line with LF or CRLF")
    check_input_size(len(body), place)
    return body if line.strip(BLANK) else b""
