"""Stateless validation of cache requests, before they reach the log."""

from __future__ import annotations

from typing import Any

from ..checking import BAD_NAME, is_valid_name
from ..errors import Code
from ..plugin import Failure
from .messages import (
    BULK,
    COUNT_MAX,
    COUNT_MIN,
    ID_BYTES_MAX,
    MOVING,
    PLAIN,
    READS_MAX,
    SLIDING,
    CheckCount,
    CheckWatches,
    Clear,
    Configure,
    Count,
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
_BAD_COUNT = Failure(
    Code.MALFORMED,
    f"a count takes integers of 64 bits and ids of at most {ID_BYTES_MAX} bytes; a window needs a "
    "length, and takes no id or negative amount",
)


def validate(operation: Any) -> Failure | None:
    """Return why a request is invalid, or None."""
    if type(operation) is NearRequest:
        wanted = operation.line_requests.fetches
        good = all(is_valid_name(cache) and is_valid_name(key) for cache, key, _ in wanted)
        return None if good else BAD_NAME
    if type(operation) is CheckCount:
        return validate(operation.count)
    if type(operation) in (ListCaches, CheckWatches):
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
    return _BAD_COUNT if kind is Count and not _is_valid_count(operation) else None


def _is_valid_count(count: Count) -> bool:
    if not all(COUNT_MIN <= one <= COUNT_MAX for one in (count.by, count.minimum, count.maximum)):
        return False
    if count.kind == PLAIN:
        return max(len(count.id), len(count.after)) <= ID_BYTES_MAX
    has_ids = count.id or count.after
    return count.kind in (MOVING, SLIDING) and count.ttl_us > 0 and count.by >= 0 and not has_ids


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
