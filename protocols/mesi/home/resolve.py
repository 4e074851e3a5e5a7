"""Computes the effect of an operation on a value in an external store.

It must match `machine.py`, except that the log assigns the version later.
"""

from __future__ import annotations

from typing import Any

from ...plugin import Failure
from ..machine import INTEGER_MAX, NO_NUMBER, parse_number
from ..messages import (
    CLEARED,
    INCREMENTED,
    NO_KEY,
    TAKEN,
    WRITTEN,
    Add,
    Cas,
    Delete,
    Increment,
    Resolve,
    Set,
    Take,
    Touch,
)
from ..store import SAME_END, Kept


def cleared(cache: str) -> Resolve:
    return Resolve(cache, "", True, None, 0, CLEARED, True)


def resolve(operation: Any, row: Kept | None) -> Resolve | Failure:
    """`row` is the stored value; a `Set` ignores it."""
    kind, cache, key = type(operation), operation.cache, operation.key
    version = row.version if row is not None else 0

    def keeps(value: bytes | None, ttl_us: int, how: int = WRITTEN, **more: Any) -> Resolve:
        return Resolve(cache, key, True, value, ttl_us, how, True, **more)

    def refuses(how: int = WRITTEN, **more: Any) -> Resolve:
        return Resolve(cache, key, False, None, 0, how, False, version, **more)

    if kind is Set:
        return keeps(operation.value, operation.ttl_us)
    if kind is Add:
        if row is None and operation.tell:
            return Resolve(
                cache, key, True, operation.value, operation.ttl_us, TAKEN, False, 0,
                operation.value,
            )  # fmt: skip
        if row is None:
            return keeps(operation.value, operation.ttl_us)
        if operation.tell:
            return Resolve(cache, key, False, None, 0, TAKEN, True, version, row.value)
        return refuses()
    if kind is Cas:
        return keeps(operation.value, operation.ttl_us) if operation.matches(version) else refuses()
    if kind is Delete:
        return keeps(None, 0) if row is not None else refuses()
    if kind is Take:
        if row is None:
            return refuses(TAKEN)
        return keeps(None, 0, TAKEN, version=version, told=row.value)
    if kind is Touch:
        return keeps(row.value, operation.ttl_us) if row is not None else refuses()
    assert kind is Increment
    if row is None and operation.must_exist:
        return NO_KEY
    number = parse_number(row.value) if row is not None else 0
    if number is None or not -INTEGER_MAX - 1 <= number + operation.by <= INTEGER_MAX:
        return NO_NUMBER
    number += operation.by
    if row is None or row.ttl_us < 0:
        return keeps(b"%d" % number, operation.ttl_us, INCREMENTED, amount=number)
    left_us = max(1, row.ttl_us)
    return keeps(b"%d" % number, SAME_END, INCREMENTED, amount=number, left_us=left_us)
