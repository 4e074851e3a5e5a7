"""Seeded input generators: byte mutations, and random values of any message type."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import msgspec

LENGTHS = (0, 1, 0x7F, 0x80, 0xFF, 0xFFFF, 0x7FFFFFFF, 0xFFFFFFFF)
INPUT_BYTES_MAX = 1 << 16


def mutate(data: bytes, source: random.Random, others: Sequence[bytes]) -> bytes:
    """Apply one to six small mutations."""
    found = bytearray(data)
    for _ in range(source.choice((1, 1, 1, 2, 3, 6))):
        at = source.randrange(len(found) + 1)
        kind = source.randrange(8)
        if kind == 0 and at < len(found):
            found[at] ^= 1 << source.randrange(8)
        elif kind == 1 and at < len(found):
            found[at] = source.randrange(256)
        elif kind == 2:
            found[at:at] = source.randbytes(source.randint(1, 9))
        elif kind == 3:
            del found[at : at + source.choice((1, 2, 8, 64, 512))]
        elif kind == 4:
            del found[at:]
        elif kind == 5:
            found[at : at + 4] = source.choice(LENGTHS).to_bytes(
                4, source.choice(("big", "little"))
            )
        elif kind == 6:
            other = source.choice(others)
            start = source.randrange(len(other) + 1)
            found[at:] = other[start:]
        else:
            size = source.choice((1, 8, 512))
            found[at:at] = bytes(found[at : at + size]) * source.randint(1, 4)
    return bytes(found[:INPUT_BYTES_MAX])


def sample(type_: Any, source: random.Random) -> Any:
    """A random value of a message type, sometimes an extreme one."""
    return _sample(msgspec.inspect.type_info(type_), source)


def _sample(info: Any, source: random.Random) -> Any:
    inspect = msgspec.inspect
    if isinstance(info, inspect.StructType | inspect.NamedTupleType):
        return info.cls(**{field.name: _sample(field.type, source) for field in info.fields})
    if isinstance(info, inspect.UnionType):
        return _sample(source.choice(info.types), source)
    if isinstance(info, inspect.TupleType):
        return tuple(_sample(item, source) for item in info.item_types)
    if isinstance(info, inspect.VarTupleType | inspect.ListType):
        items = [_sample(info.item_type, source) for _ in range(source.randrange(3))]
        return tuple(items) if isinstance(info, inspect.VarTupleType) else items
    if isinstance(info, inspect.DictType):
        count = source.randrange(3)
        pairs = [[_sample(part, source) for part in (info.key_type, info.value_type)]] * count
        return dict(pairs)
    if isinstance(info, inspect.EnumType):
        return source.choice(list(info.cls))
    if isinstance(info, inspect.LiteralType):
        return source.choice(info.values)
    usual, extreme = SIMPLE[type(info)]
    return source.choice(extreme if source.random() < EXTREME else usual)


SIMPLE: dict[type, tuple[Sequence[Any], Sequence[Any]]] = {
    msgspec.inspect.IntType: ((0, 1, 2, 3, 7, 1000, 10**7), (-1, 2**31, 2**63 - 1)),
    msgspec.inspect.BytesType: ((b"", b"a", b"\0value"), (b"\x9d" * 2000,)),
    msgspec.inspect.StrType: (("a", "b", "node1"), ("", "x" * 255, "\0", "é" * 127)),
    msgspec.inspect.BoolType: ((False, True), (False, True)),
    msgspec.inspect.FloatType: ((0.0, 1.5), (-1.0, float("inf"), float("nan"))),
    msgspec.inspect.NoneType: ((None,), (None,)),
}
"""Usual and extreme values of the scalar types."""

EXTREME = 0.06
