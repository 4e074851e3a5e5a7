"""Compares a value with its decoded copy.

`==` is not enough: it takes 1 for True, and ignores order and most attributes.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any
from uuid import UUID

from .introspection import Ambiguous, dataclass_state, is_pydantic, model_state, real_type

_BY_EQUALITY = frozenset((str, bytes, int, bool, bytearray, UUID))


def changed_part(original: Any, copy: Any) -> type | None:
    """Return the class of a part that differs in class or state, or None if there is none."""
    pending = [(original, copy)]
    seen: dict[tuple[int, int], object] = {}  # keeps the pairs alive, so that no id is reused
    while pending:
        pair = ours, theirs = pending.pop()
        kind = type(ours)
        if ours is theirs:
            continue
        if kind is not type(theirs) and real_type(kind) is not real_type(type(theirs)):
            return kind
        if kind in _BY_EQUALITY:
            if ours != theirs:
                return kind
        elif kind is float:
            if ours.hex() != theirs.hex():
                return kind
        elif seen.setdefault((id(ours), id(theirs)), pair) is pair:
            try:
                pending += _paired_parts(ours, theirs)
            except (KeyError, TypeError, ValueError):
                return kind
    return None


def _paired_parts(ours: Any, theirs: Any) -> list[tuple[Any, Any]]:
    if type(ours) in (set, frozenset) and ours == theirs:  # their order may differ
        members = {member: member for member in theirs}
        return [(member, members[member]) for member in ours]
    try:
        return list(zip(_parts(ours), _parts(theirs), strict=True))
    except TypeError:  # an opaque object, which only the application's codec can encode
        if ours == theirs:
            return []
        raise


def _parts(value: Any) -> list[Any]:
    kind = type(value)
    if kind in (list, tuple, set, frozenset):
        return list(value)
    if kind is dict:
        return [*value, *value.values()]
    if kind is Counter:
        return [dict(value), vars(value)]
    if issubclass(kind, PurePath):
        return [str(value), getattr(value, "__dict__", None)]
    if is_pydantic(kind, "AnyUrl"):
        return [str(value)]
    if is_pydantic(kind, "BaseModel"):
        return sorted(model_state(value).items())
    if dataclasses.is_dataclass(kind):
        with contextlib.suppress(Ambiguous):
            return sorted(dataclass_state(value).items())
    return _reduced(value)


def _reduced(value: Any) -> list[Any]:
    """The state that a class declares for `copy` and `pickle`."""
    reduced = value.__reduce_ex__(4)
    parts = [list(part) if isinstance(part, Iterator) else part for part in reduced[1:]]
    if len(parts) > 1 and type(parts[1]) is dict:  # the order of attributes means nothing
        parts[1] = sorted(parts[1].items(), key=lambda item: str(item[0]))
    return parts
