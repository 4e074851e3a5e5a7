"""Reads files that users supply, which may be compressed or saved by a Windows editor."""

from __future__ import annotations

import codecs
import contextlib
import importlib
import io
import re
from collections.abc import Iterator
from pathlib import Path

from .slips import warn_of_slip

TEXT_BYTES_MAX = 1 << 20
HEAD_BYTES = 1 << 16
"""How much of an input decides its encoding."""

_MAGIC = {
    rb"\x1f\x8b": "gzip",
    rb"BZh[1-9]": "bz2",
    rb"\xfd7zXZ": "lzma",
    rb"PK\x03\x04": "zip",
    rb"\x28\xb5\x2f\xfd": "zstd",
    rb"7z\xbc\xaf": "7z",
    rb"(?s).{257}ustar[\0 ]": "tar",
}
_NARROW_LINE_END = rb"(?s)(?<!\0)(?<!\n.)\n(?!\0|.\n)"
"""In wide text, LF is beside a NUL, or is every second byte of a word in Gujarati or Gurmukhi."""


class UnreadableFile(ValueError):
    """The text continues a sentence that begins with the file's name."""


def packing(head: bytes) -> str | None:
    """The compression or archive format of a file that begins with `head`."""
    return next((name for magic, name in _MAGIC.items() if re.match(magic, head)), None)


def unpacked(file: io.BufferedReader) -> Iterator[bytes]:
    """The decompressed content in chunks. Raises `UnreadableFile`."""
    kind = packing(file.peek(512))
    if kind is None:
        yield from iter(lambda: file.read(1 << 16), b"")
        return
    try:
        with contextlib.ExitStack() as stack:
            if kind == "zip":
                import zipfile

                if not file.seekable():
                    raise UnreadableFile("is a zip archive in a pipe; give the file, or unpack it")
                archive = stack.enter_context(zipfile.ZipFile(file))
                names = [n for n in archive.namelist() if not re.search("^__MACOSX/|/$", n)]
                if len(names) != 1:
                    raise UnreadableFile(f"is a zip archive of {len(names)} files; unpack it first")
                stream = stack.enter_context(archive.open(names[0]))
            elif kind in ("gzip", "bz2", "lzma"):
                stream = stack.enter_context(importlib.import_module(kind).open(file))
            else:
                stream = file
            chunk = stream.read(1 << 16)
            if inner := packing(chunk):
                raise UnreadableFile(f"is a {inner} archive; unpack it first")
            while chunk:
                yield chunk
                chunk = stream.read(1 << 16)
    except UnreadableFile:
        raise
    except Exception as error:  # each decompressor has its own error types
        raise UnreadableFile(f"is a truncated, damaged or encrypted {kind} file") from error


def read_text(path: Path) -> str:
    """A small text file, with plain line ends. Raises `UnreadableFile`."""
    data = b""
    try:
        with open(path, "rb") as file:
            for chunk in unpacked(file):
                data += chunk
                if len(data) > TEXT_BYTES_MAX:
                    raise UnreadableFile("is larger than 1 MiB; is it the right file?")
    except OSError as error:
        raise UnreadableFile(f"cannot be read: {error.strerror}") from None
    wide = wide_encoding(data)
    for encoding in [wide] if wide else ["utf-8", "cp1252"]:
        with contextlib.suppress(UnicodeError):
            text = data.decode(encoding).lstrip("\ufeff").rstrip("\x1a")
            if "\0" not in text:
                text = re.sub(r"\r\r?\n|\r", "\n", text)
                if encoding == "cp1252" and not re.sub(r"(?m)(^|\s)#.*", "", text).isascii():
                    warn_of_slip(f"{path} is read as Windows-1252; save it as UTF-8")
                return text
    raise UnreadableFile("is not a text file; save it as UTF-8")


def wide_encoding(head: bytes) -> str | None:
    """The UTF-16 or UTF-32 codec of text that begins with `head`, with or without a byte order
    mark. None for narrow text and for binary data."""
    head = head[:HEAD_BYTES]
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if head.count(0) <= len(re.findall(_NARROW_LINE_END, head)):
        return None
    for encoding in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        with contextlib.suppress(UnicodeError):
            text = codecs.getincrementaldecoder(encoding)().decode(head)
            # Almost any bytes decode as UTF-16, but only the right codec finds the line ends.
            plausible = re.search(r"[\r\n]|\A[ -\xff]+\Z", text)
            if plausible and not re.search(r"[\0-\x08]", text):
                return None if "16" in encoding and _has_stray_nuls(head, text) else encoding
    return None


def _has_stray_nuls(head: bytes, as_utf16: str) -> bool:
    """Whether this is UTF-8 text whose NULs are too few to be the upper halves of its letters."""
    letters = re.sub(r"[\r\n]", "", as_utf16)
    if 2 * sum(letter <= "\xff" for letter in letters) >= len(letters):
        return False
    try:
        narrow = codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeError:
        return False
    # The letters of one alphabet share their upper half, which is a control character in ASCII.
    return 2 * len(re.findall(r"[\x01-\x09\x0b\x0c\x0e-\x1f]", narrow)) < len(letters)
