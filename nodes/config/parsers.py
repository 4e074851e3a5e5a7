"""Parsers for option parsers. Errors state the accepted form and never show a secret."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Literal, TypeAlias, cast

from ...protocols.mesi.eviction import Eviction

Durability: TypeAlias = Literal["fsync", "relaxed"]
LogLevel: TypeAlias = Literal["debug", "info", "warning", "error"]
LogFormat: TypeAlias = Literal["logfmt", "json"]
BootstrapMode: TypeAlias = Literal["majority", "all"]
Detection: TypeAlias = Literal["both", "enqueue", "sweep"]

MEBIBYTE = 1024 * 1024
SEGMENT_BYTES = 16 * MEBIBYTE
SEGMENT_RANGE = (MEBIBYTE, 1024 * MEBIBYTE)
MEMORY_RANGE = (MEBIBYTE, 1 << 40)
EMBEDDED = "embedded"
"""No external store: cache values are replicated by Raft."""
LINES_MAX = 1_000_000


class InvalidSecret(ValueError):
    """An invalid setting whose value must not be printed or logged."""


def port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text) <= 65535):
        raise ValueError("is not a port (0: HTTP is not served)")
    return int(text)


def token(text: str) -> str:
    if text and not re.fullmatch(r"[\x21-\x7e]{16,256}", text):
        raise InvalidSecret("a token has 16 to 256 printable ASCII characters, no spaces")
    return text


def host_names(text: str) -> frozenset[str]:
    names = [part.strip().lower() for part in text.split(",")]
    for name in filter(None, names):
        if not re.fullmatch(r"[a-z0-9_-][a-z0-9._-]*", name):
            raise ValueError(f"{name!r} is not a host name")
    return frozenset(filter(None, names))


def durability(text: str) -> Durability:
    if text not in ("fsync", "relaxed"):
        raise ValueError("is neither fsync nor relaxed")
    return cast(Durability, text)


def log_level(text: str) -> LogLevel:
    if text.lower() not in ("debug", "info", "warning", "error"):
        raise ValueError("is not one of debug, info, warning, error")
    return cast(LogLevel, text.lower())


def log_format(text: str) -> LogFormat:
    if text not in ("logfmt", "json"):
        raise ValueError("is neither logfmt nor json")
    return cast(LogFormat, text)


def bootstrap(text: str) -> BootstrapMode:
    if text not in ("majority", "all"):
        raise ValueError("is not one of all (wait for every peer), majority (after 30 s)")
    return cast(BootstrapMode, text)


def detection(text: str) -> Detection:
    if text not in ("both", "enqueue", "sweep"):
        raise ValueError("is not one of both, enqueue (when a wait begins), sweep (every 5 s)")
    return cast(Detection, text)


def eviction(text: str) -> Eviction:
    if text not in ("lru", "sieve"):
        raise ValueError("is neither lru nor sieve")
    return cast(Eviction, text)


def milliseconds(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 1 <= value <= 60_000:  # also refuses nan
        raise ValueError("is not a number of milliseconds from 1 to 60000")
    return value / 1000


def range_ms(text: str) -> tuple[float, float]:
    least, dash, most = text.partition("-")
    if not dash:
        raise ValueError("is not MIN-MAX in milliseconds, as in 150-300")
    low, high = milliseconds(least), milliseconds(most)
    if high <= low:
        raise ValueError("the second must be greater, to avoid split votes")
    return low, high


def flag(text: str) -> bool:
    if text.lower() in ("1", "true", "yes", "on"):
        return True
    if text.lower() in ("0", "false", "no", "off"):
        return False
    raise ValueError("is neither yes nor no")


def segment_bytes(text: str) -> int:
    return _bytes(text, *SEGMENT_RANGE)


def memory_bytes(text: str) -> int:
    return _bytes(text, *MEMORY_RANGE)


def _bytes(text: str, least: int, most: int) -> int:
    if not text.isascii() or not text.isdigit():
        raise ValueError("is not a number of bytes")
    if not least <= int(text) <= most:
        raise ValueError(f"is not within {least} and {most} bytes")
    return int(text)


def path(text: str) -> Path:
    if "\0" in text:
        raise ValueError("is not a path")
    return Path(text)


def no_keys(text: str) -> None:
    if text:
        raise ValueError("keys are not supported; bind loopback, or any address with --insecure")


def descriptor(text: str) -> int | None:
    if text and not (text.isascii() and text.isdigit()):
        raise ValueError("is not a file descriptor")
    return int(text) if text else None


def store_urls(text: str) -> tuple[str, ...]:
    """The URLs of a store; empty for "embedded". Errors never include a password."""
    if text == EMBEDDED:
        return ()
    urls = tuple(part.strip() for part in text.split(","))
    for url in urls:
        if url.partition("://")[0] not in ("redis", "rediss", "unix"):
            raise InvalidSecret(
                "is neither embedded nor redis://HOST:PORT/DATABASE (rediss:// for TLS, "
                "unix://PATH; several nodes of a Redis Cluster with commas)"
            )
    return urls


def lines(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text) <= LINES_MAX):
        raise ValueError(f"is not a number of lines from 0 to {LINES_MAX}")
    return int(text)
