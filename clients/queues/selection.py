"""Checks the arguments by which a call selects messages: ids, a key or a group."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ..arguments import check_many
from .requests import identifier

ID_MAX = 2**63 - 1


class Selection(NamedTuple):
    """At most one of them is set."""

    ids: list[int]
    key: str
    group: str


def selection(
    call: str, ids: Iterable[str] | None, key: str | None, group: str | None
) -> Selection:
    if sum(one is not None for one in (ids, key, group)) != 1:
        raise TypeError(f"{call} takes either a list of ids, key= or group=")
    if ids is None:
        return Selection([], identifier("key", key), identifier("group", group))
    check_many(call, "ids", ids)
    return Selection(list(dict.fromkeys(map(parse_after, map(parse_id, ids)))), "", "")


def parse_id(text: str | int) -> int:
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a message id") from None
    except TypeError:
        raise TypeError(f"a {type(text).__name__} is not a message id: pass message.id") from None


def parse_after(text: str | int | None) -> int:
    after = 0 if text is None else parse_id(text)
    if not 0 <= after <= ID_MAX:
        raise ValueError(f"{text!r:.100} is not a message id")
    return after
