"""Stateless validation of cache requests, before they reach the log."""

from __future__ import annotations

from typing import Any

from ..checking import BAD_NAME, is_valid_name
from ..errors import Code
from ..plugin import Failure
from .messages import (
    BULK,
    READS_MAX,
    Clear,
    Configure,
    DeleteMany,
    DeleteSettings,
    GetMany,
    GetSettings,
    ListCaches,
    ListKeys,
    NearRequest,
    ReadMany,
    SetMany,
    Size,
)

VALUE_BYTES_MAX = 1 << 20
TTL_MAX_US = 10 * 365 * 86_400 * 1_000_000

_TOO_LARGE = Failure(Code.TOO_LARGE, "cache value exceeds 1 MiB; split it or store it elsewhere")
_UNSUPPORTED = Failure(Code.MALFORMED, "a cache partition does not support this request")
_BAD_TTL = Failure(Code.MALFORMED, "ttl must be between 0 (no expiry) and 10 years")
_BAD_LIMIT = Failure(Code.MALFORMED, "max_bytes must be 0, or leave a share for each partition")
_TOO_MANY = Failure(Code.MALFORMED, f"ask for at most {READS_MAX} keys at once")
_BAD_KEYS = Failure(Code.MALFORMED, f"write 1 to {READS_MAX} distinct keys at once")
_BAD_ROWS = Failure(Code.MALFORMED, "give one value and one ttl for each key")
_TOO_MUCH = Failure(Code.TOO_LARGE, "the values together exceed 1 MiB; write fewer at once")


def validate(operation: Any) -> Failure | None:
    """Return why a request is invalid, or None."""
    if type(operation) is NearRequest:
        wanted = operation.line_requests.fetches
        good = all(is_valid_name(cache) and is_valid_name(key) for cache, key, _ in wanted)
        return None if good else BAD_NAME
    if type(operation) is ListCaches:
        return None
    if not hasattr(operation, "cache"):
        return _UNSUPPORTED  # A cancellation, or a query meant for group 0.
    if not is_valid_name(operation.cache):
        return BAD_NAME
    kind = type(operation)
    if kind in (Clear, Size, ListKeys, GetSettings, DeleteSettings):
        return None
    if kind is Configure:
        good = 0 < operation.partitions <= (operation.max_bytes or operation.partitions)
        return None if good else _BAD_LIMIT
    if kind is ReadMany or kind is GetMany:
        if len(operation.keys) > READS_MAX:
            return _TOO_MANY
        return None if all(map(is_valid_name, operation.keys)) else BAD_NAME
    if kind in BULK:
        return _validate_bulk(operation)
    if not is_valid_name(operation.key):
        return BAD_NAME
    if len(getattr(operation, "value", b"")) > VALUE_BYTES_MAX:
        return _TOO_LARGE
    if not 0 <= getattr(operation, "ttl_us", 0) <= TTL_MAX_US:
        return _BAD_TTL
    return None


def _validate_bulk(write: SetMany | DeleteMany) -> Failure | None:
    keys = write.keys
    # A key that is named twice would wait for itself.
    if not 0 < len(keys) <= READS_MAX or len(set(keys)) < len(keys):
        return _BAD_KEYS
    if not all(map(is_valid_name, keys)):
        return BAD_NAME
    if isinstance(write, DeleteMany):
        return None
    if not len(keys) == len(write.values) == len(write.ttls_us):
        return _BAD_ROWS
    if sum(map(len, write.values)) > VALUE_BYTES_MAX:
        return _TOO_MUCH
    return None if min(write.ttls_us) >= 0 and max(write.ttls_us) <= TTL_MAX_US else _BAD_TTL
