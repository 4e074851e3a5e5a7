"""Decodes JSON bodies, so that an invalid one costs no more than the largest valid one.

The node's loop also runs Raft. msgspec stops at the first wrong field, but it builds a whole list
before it checks the length. So the values are counted first, by calls that build few objects.
"""

from __future__ import annotations

import functools
import re
from typing import TypeVar

import msgspec

T = TypeVar("T")

VALUES_MAX = 80_000
"""A batch of 1,000 messages, each with all options and 64 headers, has fewer."""

_NEITHER_QUOTE_NOR_COMMA = bytes(range(256)).translate(None, b'",')
_HIGH, _LOW = r"[dD][89abAB][0-9a-fA-F]{2}", r"[dD][c-fC-F][0-9a-fA-F]{2}"
_LONE_SURROGATE = re.compile(rf"\\u(?:{_HIGH}(?!\\u{_LOW})|(?<!\\u{_HIGH}\\u){_LOW})")


def decode(text: bytes, kind: type[T], *, mend: bool) -> T:
    """Raises as msgspec does. `mend` replaces invalid UTF-8, and halves of surrogate pairs."""
    if _has_too_many_values(text):
        raise msgspec.DecodeError(f"it has over {VALUES_MAX} values; split the request")
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        if not mend or isinstance(error, msgspec.ValidationError):
            raise
    return msgspec.json.decode(_mended(text), type=kind)


def has_more_items(array: bytes, most: int) -> bool:
    """Reads no further than that many items. Raises as msgspec does if those are not JSON."""
    if array.count(b",") < most:
        return False
    try:
        msgspec.json.decode(array, type=_array_of_at_most(most))
    except msgspec.ValidationError:
        return True
    return False


@functools.cache
def _array_of_at_most(count: int) -> type[msgspec.Struct]:
    fields = [(f"item{number}", msgspec.Raw, None) for number in range(count)]
    return msgspec.defstruct("Items", fields, array_like=True, forbid_unknown_fields=True)


def _has_too_many_values(text: bytes) -> bool:
    """Count the commas outside strings."""
    if len(text) < VALUES_MAX or text.count(b",") < VALUES_MAX:
        return False
    unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    # A value has at most four quotes, with those of its name.
    parts = unescaped.translate(None, _NEITHER_QUOTE_NOR_COMMA).split(b'"', 4 * VALUES_MAX)
    return sum(map(len, parts[::2])) >= VALUES_MAX


def _mended(text: bytes) -> bytes:
    # NUL stands in for an escaped backslash, so that each other backslash begins an escape.
    if b"\0" in text:  # No JSON has one.
        return text
    # As text, because joining bytes takes 80 more bytes for each match.
    marked = text.replace(b"\\\\", b"\0").decode(errors="replace")
    return _LONE_SURROGATE.sub("?", marked).encode().replace(b"\0", b"\\\\")
