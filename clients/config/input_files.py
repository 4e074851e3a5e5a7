"""Reads the text files that users supply: UTF-8, or UTF-16 with a byte order mark."""

from __future__ import annotations

import codecs
import io
from pathlib import Path

TEXT_BYTES_MAX = 1 << 20
NOT_TEXT = "is not UTF-8 text; save it as UTF-8, and unpack it if it is compressed"


class UnreadableFile(ValueError):
    """The text continues a sentence that begins with the file's name."""


def encoding_of(head: bytes) -> str:
    """Return the codec that the first two bytes of a text announce."""
    return "utf-16" if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"


def read_text(path: Path) -> str:
    """Return a small text file, with plain line ends. Raises `UnreadableFile`."""
    try:
        with open(path, "rb") as file:
            data = file.read(TEXT_BYTES_MAX + 1)
    except OSError as error:
        raise UnreadableFile(f"cannot be read: {error.strerror}") from None
    if len(data) > TEXT_BYTES_MAX:
        raise UnreadableFile("is larger than 1 MiB; is it the right file?")
    try:
        text = io.TextIOWrapper(io.BytesIO(data), encoding_of(data)).read()
    except UnicodeError:
        raise UnreadableFile(NOT_TEXT) from None
    if "\0" in text:
        raise UnreadableFile(NOT_TEXT)
    return text
