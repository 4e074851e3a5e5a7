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
    return Resolve(cache, key="", keep=True, value=None, ttl_us=0, kind=CLEARED, done=True)


def resolve(operation: Any, row: Kept | None) -> Resolve | Failure:
    """`row` is the stored value; a `Set` ignores it."""
    kind, cache, key = type(operation), operation.cache, operation.key
    version = row.version if row is not None else 0

    def keeps(
        value: bytes | None, ttl_us: int = 0, kind: int = WRITTEN, done: bool = True, **more: Any
    ) -> Resolve:
        return Resolve(
            cache, key, keep=True, value=value, ttl_us=ttl_us, kind=kind, done=done, **more
        )

    def refuses(kind: int = WRITTEN, done: bool = False, told: bytes = b"") -> Resolve:
        return Resolve(
            cache,
            key,
            keep=False,
            value=None,
            ttl_us=0,
            kind=kind,
            done=done,
            version=version,
            told=told,
        )

    if kind is Set:
        return keeps(operation.value, operation.ttl_us)
    if kind is Add:
        if row is None and operation.tell:
            # In a `Taken`, `done` says whether the key was found.
            return keeps(operation.value, operation.ttl_us, TAKEN, done=False, told=operation.value)
        if row is None:
            return keeps(operation.value, operation.ttl_us)
        if operation.tell:
            return refuses(TAKEN, done=True, told=row.value)
        return refuses()
    if kind is Cas:
        return keeps(operation.value, operation.ttl_us) if operation.matches(version) else refuses()
    if kind is Delete:
        return keeps(None) if row is not None else refuses()
    if kind is Take:
        if row is None:
            return refuses(TAKEN)
        return keeps(None, kind=TAKEN, version=version, told=row.value)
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
