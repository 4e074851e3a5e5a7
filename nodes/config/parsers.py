"""Parsers for node settings. Errors state the accepted form and never show a secret."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, Literal, TypeAlias, cast, get_args

from ...clients.config import key_files as keys
from ...clients.config import parsing
from ...protocols.raft.settings import PARTITIONS_MAX
from .addresses import parse_name

Durability: TypeAlias = Literal["fsync", "relaxed"]
LogLevel: TypeAlias = Literal["debug", "info", "warning", "error"]
LogFormat: TypeAlias = Literal["logfmt", "json"]
BootstrapMode: TypeAlias = Literal["majority", "all"]
Detection: TypeAlias = Literal["both", "enqueue", "sweep"]

MEBIBYTE = 1024 * 1024
SEGMENT_BYTES = 16 * MEBIBYTE
SEGMENT_RANGE = (MEBIBYTE, 1024 * MEBIBYTE)
DISK_RANGE = (1 << 20, 1 << 50)
MEMORY_RANGE = (MEBIBYTE, 1 << 40)
EMBEDDED = "embedded"
"""No external store: cache values are replicated by Raft."""
STORE_URLS_MAX = 100
LINES_MAX = 1_000_000


class InvalidSecret(ValueError):
    """An invalid setting whose value must not be printed or logged."""


def port(text: str) -> int:
    return parsing.integer(text, 65535, "is not a port (0: HTTP is not served)")


def token(text: str) -> str:
    text = text.strip()
    if text and not re.fullmatch(r"[\x21-\x7e]{16,256}", text):
        raise InvalidSecret("a token has 16 to 256 printable ASCII characters, no spaces")
    return text


def directory(text: str) -> Path:
    if not parsing.clean(text):  # as from an unset variable
        raise ValueError("is empty; write . for the current directory")
    return parsing.path(text)


def host_names(text: str) -> frozenset[str]:
    names = parsing.items(text.lower())
    for name in names:
        if not re.fullmatch(r"[a-z0-9_-][a-z0-9._-]*", name):
            raise ValueError(f"{name!r} is not a host name")
    return frozenset(names)


def node_name(text: str) -> str:
    return parse_name(parsing.clean(text))


def zone(text: str) -> str:
    return node_name(text) if parsing.clean(text) else ""


def one_of(literal: object, error: str) -> Callable[[str], Any]:
    """The parser for the words of a `Literal` type."""
    return lambda text: parsing.choice(text, get_args(literal), error)


def log_level(text: str) -> LogLevel:
    levels = (*get_args(LogLevel), "warn")
    level = parsing.choice(text, levels, "is not one of debug, info, warning, error")
    return cast(LogLevel, "warning" if level == "warn" else level)


def milliseconds(text: str, least_ms: int = 1, most_ms: int = 60_000) -> float:
    try:
        value = parsing.duration(text, "ms")
    except ValueError:
        value = math.nan
    if not least_ms / 1000 <= value <= most_ms / 1000:  # also refuses nan
        raise ValueError(
            f"is not a number of milliseconds from {least_ms} to {most_ms}, as in 50, 50ms or 1s"
        )
    return value


def grace_ms(text: str) -> float:
    """A longer grace would have no effect, because the watchdog closes a silent connection."""
    return milliseconds(text, least_ms=0, most_ms=5_000)


def silence_s(text: str) -> float:
    value = parsing.duration(text, "s")
    if not (value == 0 or 1 <= value < math.inf):
        raise ValueError("is not a time of at least a second, as in 300 or 5m, nor 0 for never")
    return value


def range_ms(text: str) -> tuple[float, float]:
    least, dash, most = re.sub(r"\u2013|\.\.| to ", "-", parsing.clean(text)).partition("-")
    if not dash:
        raise ValueError("is not MIN-MAX in milliseconds, as in 150-300")
    if least.strip()[-1:].isdigit():  # 1-2s
        least += most.lstrip("0123456789._ ")
    low, high = milliseconds(least), milliseconds(most)
    if high <= low:
        raise ValueError("the second must be greater, to avoid split votes")
    return low, high


def segment_bytes(text: str) -> int:
    return _bytes(text, *SEGMENT_RANGE)


def memory_limit(text: str) -> int:
    """0 if none is set."""
    return _bytes(text, *MEMORY_RANGE) if text else 0


def disk_limit(text: str) -> int | None:
    return _bytes(text, *DISK_RANGE) if text else None


def _bytes(text: str, least: int, most: int) -> int:
    size = parsing.size(text)
    if not least <= size <= most:
        raise ValueError(f"is {size} bytes, not within {least >> 20}MiB and {most >> 30}GiB")
    return size


def node_keys(text: str) -> keys.KeyFile | None:
    if "\n" in text.strip():
        raise InvalidSecret("must be the path of a key file, not its content")
    found = keys.find(text)
    if found is not None and not found.current.is_cluster_key(found.current.public):
        raise ValueError(
            "is a client's key; a node needs the node.key from 'coterie init' "
            "(COTERIE_KEYS overrides the config file)"
        )
    return found


def descriptor(text: str) -> int | None:
    if text and not (text.isascii() and text.isdigit()):
        raise ValueError("is not a file descriptor")
    return int(text) if text else None


def store_urls(text: str) -> tuple[str, ...]:
    """The URLs of a store; empty for "embedded". Errors never include a password."""
    text = parsing.clean(text)
    if text.lower() == EMBEDDED:
        return ()
    if parsing.has_placeholder(text):
        raise InvalidSecret(parsing.PLACEHOLDER)
    if text.count("://") > STORE_URLS_MAX:
        raise InvalidSecret(f"has more than {STORE_URLS_MAX} URLs; a few of the nodes are enough")
    # Imported only when needed, because redis-py is slow to load.
    parse = import_module("..stores.urls", __package__).parse
    try:
        return tuple(parse(text))
    except ValueError as error:
        raise InvalidSecret(str(error)) from None


def partitions(text: str) -> int | None:
    if not text.strip():
        return None
    error = f"is not a number of partitions from 1 to {PARTITIONS_MAX}"
    count = parsing.integer(text, PARTITIONS_MAX, error)
    if not count:
        raise ValueError(error)
    return count


def lines(text: str) -> int:
    return parsing.integer(text, LINES_MAX, f"is not a number of lines from 0 to {LINES_MAX}")
