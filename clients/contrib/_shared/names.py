"""Maps the keys of other libraries, which may be any text, to valid names."""

from __future__ import annotations

import hashlib
import re

HASHED = "sha256:"
READABLE_MAX = 180

_UNESCAPED = re.compile(r"[ -&(-\[\]-~]*")  # printable ASCII without ' and \


def valid_name(key: str) -> str:
    """Hash a key that is not a valid name, or that could be mistaken for a hashed one."""
    # ASCII only: which other characters are printable depends on the Python version.
    if 2 < len(key) <= 255 and key.isascii() and key.isprintable() and HASHED not in key:
        return key
    # A readable start, so that permissions and listings by prefix still apply.
    readable = ascii(key[:READABLE_MAX])[1:-1][:READABLE_MAX]
    return readable + HASHED + hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()


def name_prefix(prefix: str) -> str:
    """Return a prefix that the names of all keys with `prefix` have."""
    unescaped = _UNESCAPED.match(prefix[:READABLE_MAX])
    assert unescaped is not None
    return unescaped[0]


def key_start(name: str) -> str:
    """Return as much of a key as its name shows. It is the whole key if it maps back to `name`."""
    readable, hashed, _ = name.rpartition(HASHED)
    # The last escape sequence may have been cut off.
    return readable.encode().decode("unicode_escape", "ignore") if hashed else name
