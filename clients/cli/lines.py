"""Splits standard input into lines as it arrives, for `queue put --lines`.

UTF-16 and UTF-32 become UTF-8; any other input keeps its bytes. Lines end with LF or CRLF. A lone
CR ends a line only in input that has no LF, because elsewhere it may be part of a message.
"""

from __future__ import annotations

import codecs
import itertools
import os
from collections.abc import Iterator

import click

from ..config.input_files import HEAD_BYTES, packing, wide_encoding
from .common import INPUT_BYTES_MAX, WrongUsage, check_input_size, standard_input

READ_BYTES = 1 << 16
END_OF_FILE = b"\x1a"
"""Ctrl-Z, which some Windows tools append to a text file."""

_SUSPECT = {
    b"\r": "a carriage return, which stays in the message; if it ends a line, use tr '\\r' '\\n'",
    b"\0": "a NUL byte, which stays in the message; if this is text, save it as UTF-8",
}


def input_lines() -> Iterator[bytes | None]:
    """Yield the lines of standard input, and None before each read that may block."""
    descriptor = standard_input().fileno()
    chunks = _utf8(iter(lambda: os.read(descriptor, READ_BYTES), b""))
    suspect, number = dict(_SUSPECT), 0
    for line in _split(chunks):
        if line is not None:
            number += 1
            check_input_size(len(line), f"line {number} of standard input")
            for byte in [byte for byte in suspect if byte in line]:
                click.echo(f"warning: line {number} has {suspect.pop(byte)}", err=True)
        yield line


def _utf8(chunks: Iterator[bytes]) -> Iterator[bytes]:
    head = b""
    for chunk in chunks:  # a pipe may deliver less than it takes to tell the encoding
        head += chunk
        if len(head) >= HEAD_BYTES or (b"\n" in head and (0 not in head or len(head) % 2 == 0)):
            break
    if b"\0" in head and (kind := packing(head)):
        raise WrongUsage(f"standard input is {kind} data, not lines; unpack it first")
    chunks = itertools.chain([head], chunks)
    encoding = wide_encoding(head)
    if encoding is None:
        yield from chunks
        return
    try:
        yield from (text.encode() for text in codecs.iterdecode(chunks, encoding))
    except UnicodeError:
        raise WrongUsage(f"standard input is not valid {encoding}; save it as UTF-8") from None


def _split(chunks: Iterator[bytes]) -> Iterator[bytes | None]:
    """An unfinished line that is over the limit is yielded at once, for the caller to refuse."""
    pending, has_lf, cr_ends_lines = b"", False, False
    for chunk in chunks:
        pending += chunk
        has_lf = has_lf or b"\n" in chunk
        cr_ends_lines = cr_ends_lines or (not has_lf and _is_too_long(pending))
        if cr_ends_lines:
            *lines, pending = pending.splitlines(keepends=True) or [b""]
        else:
            *lines, pending = pending.split(b"\n")
        yield from map(_trim, lines)
        yield None
        if _is_too_long(pending):
            yield pending
    lines = [pending] if has_lf else pending.splitlines()
    if lines and lines[-1] in (b"", END_OF_FILE, codecs.BOM_UTF8):
        lines.pop()
    yield from map(_trim, lines)


def _is_too_long(unfinished: bytes) -> bool:
    return len(unfinished) > INPUT_BYTES_MAX + len(codecs.BOM_UTF8 + b"\r\n")


def _trim(line: bytes) -> bytes:
    """Any line may have a byte order mark, since files get concatenated."""
    return line.rstrip(b"\r\n").removeprefix(codecs.BOM_UTF8)
