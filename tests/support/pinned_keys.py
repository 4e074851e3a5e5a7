"""One value of every type that a key supports, and one function of every kind.

Each file in `tests/clients/released_keys/` holds the `lines` that one release gave.
"""

import collections
import dataclasses
import datetime
import functools
import ipaddress
import logging
import pathlib
import re
import threading
import types
from zoneinfo import ZoneInfo

import pydantic
from dateutil import tz

import coterie
from coterie.clients.cache.call_keys import CallKeys

from support import memoized_values as kinds


def at_line_one(function):
    """A nested function's key has its line, which an edit of this file must not change."""
    function.__code__ = function.__code__.replace(co_firstlineno=1)
    return function


def echo(value):
    return value


def with_defaults(value, limit=10, *more, order="name", **options): ...


class Service:
    @classmethod
    def find(cls, value): ...


def capturing(captured):
    @at_line_one
    def nested(value):
        return captured

    return nested


def values():
    @dataclasses.dataclass(frozen=True)
    class Local:
        item: int = 1

        def double(self): ...

    class LocalModel(pydantic.BaseModel):
        item: list[int] = []

    yield from (value for family in kinds.PLAIN_FAMILIES for value in family)
    yield from (wrap(1) for wrap in kinds.PLAIN_WRAPPERS)
    for kind in (ipaddress.ip_address, ipaddress.ip_interface, ipaddress.ip_network):
        yield from map(kind, ("10.0.0.1", "::1"))
    yield from (
        frozenset([1]), collections.deque([1], 2), bytearray(b"1"), re.compile("a"),
        types.MappingProxyType({1: 2}), pathlib.PureWindowsPath("a"), datetime.UTC, ZoneInfo("UTC"),
        kinds.moment(tzinfo=tz.tzutc()), kinds.Text("a"), kinds.having(kinds.Text("a"), 1),
        kinds.having(kinds.Pair(0, 0), 1), kinds.Box, int, kinds.Page[int](), kinds.Status(1),
        kinds.Page[kinds.North.Item](), kinds.having(kinds.Model(), "derived", "derived"),
        Local(), LocalModel(),
    )  # fmt: skip


def lines():
    for value in values():
        try:
            yield f"{coterie.key(value, name=1)} {CallKeys(echo, None).of((value,), {})}"
        except TypeError:
            yield "refused"
    captures = (1, (echo, re), kinds.Frozen(1), kinds.Box, logging.getLogger("a"), threading.Lock())
    for function in (
        echo, with_defaults, abs, kinds.Box, Service.find, functools.cache(echo),
        functools.partial(with_defaults, limit=2), functools.wraps(echo)(capturing(echo)),
        *map(capturing, captures),
    ):  # fmt: skip
        yield " ".join(CallKeys(function, custom).of((1,), {}) for custom in (None, str))
    yield CallKeys(capturing([]), str).of((1,), {})
