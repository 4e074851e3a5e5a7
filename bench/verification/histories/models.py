"""Sequential models of a cache key, a lock and a fence.

A model rejects a result only if no correct object could return it. What a response does not reveal,
such as the version of a deletion, stays open until a later response does.

`Rising` is a monotonic number: (n, True) if it equals n, (n, False) if it is only known to exceed
n.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any, NamedTuple, TypeAlias, cast

from .history import Record, Value
from .linearizability import State

Rising: TypeAlias = tuple[int, bool]
NOTHING: Rising = (-1, False)


def risen(before: Rising) -> Rising:
    """The number increased by an unknown amount."""
    return before[0], False


def may_be(known: Rising, seen: int) -> bool:
    return seen == known[0] if known[1] else seen > known[0]


def words(value: Value) -> str:
    """Abbreviate a value for a diagram."""
    text = repr(value)
    return text if len(text) <= 24 else text[:23] + "…"


class _Unread:
    """The value of a key nobody has read yet."""

    def __repr__(self) -> str:
        return "?"


UNREAD = _Unread()
ABSENT = None

Key: TypeAlias = tuple[object, Rising]


class Register:
    """A cache key with rising versions.

    `get` returns {"value", "version"} or None. `set` and `cas` return a version (`cas` None on a
    mismatch), `add` and `delete` a bool, and `incr` the new number. Versions are optional, and so
    is the result of a `delete`.
    """

    name = "register"
    reads: Container[str] = ("get",)

    def initial(self) -> State:
        return ABSENT, NOTHING

    def anything(self) -> State:
        return UNREAD, NOTHING

    def counts(self, record: Record) -> bool:
        return record.outcome == "done" or record.action not in self.reads

    def step(self, state: State, record: Record) -> State | None:
        value, version = cast(Key, state)
        action = getattr(self, f"_{record.action}")
        return cast("State | None", action(value, version, record))

    def _get(self, value: object, version: Rising, record: Record) -> Key | None:
        seen = cast("dict[str, Any] | None", record.result)
        if seen is None:
            return (ABSENT, version) if value is ABSENT or value is UNREAD else None
        if value is ABSENT or not (value is UNREAD or value == seen["value"]):
            return None
        reported_version = seen.get("version")
        if reported_version is None:
            return seen["value"], version
        return (
            (seen["value"], (reported_version, True)) if may_be(version, reported_version) else None
        )

    def _set(self, value: object, version: Rising, record: Record) -> Key | None:
        return self._written(record.arguments["value"], version, record.result)

    def _add(self, value: object, version: Rising, record: Record) -> Key | None:
        added = record.outcome != "done" or record.result
        if added:
            there = value is not ABSENT and value is not UNREAD
            return None if there else (record.arguments["value"], risen(version))
        return None if value is ABSENT else (value, version)

    def _cas(self, value: object, version: Rising, record: Record) -> Key | None:
        expected = cast(int, record.arguments["version"])
        may_match = value is not ABSENT and may_be(version, expected)
        if record.outcome == "done" and record.result is None:
            surely_matches = may_match and version[1] and value is not UNREAD
            return None if surely_matches else (value, version)
        if not may_match:
            return None
        return self._written(record.arguments["value"], (expected, True), record.result)

    def _incr(self, value: object, version: Rising, record: Record) -> Key | None:
        by = cast(int, record.arguments.get("by", 1))
        if value is UNREAD:
            total = record.result if record.outcome == "done" else UNREAD
        elif value is ABSENT or isinstance(value, int):
            total = (value or 0) + by
            if record.outcome == "done" and record.result != total:
                return None
        else:
            return None  # not a number
        return total, risen(version)

    def _delete(self, value: object, version: Rising, record: Record) -> Key | None:
        if record.outcome == "done" and record.result is None:
            return ABSENT, version
        if record.outcome == "done" and not record.result:
            return (ABSENT, version) if value is ABSENT or value is UNREAD else None
        return None if value is ABSENT else (ABSENT, risen(version))

    def _written(self, value: object, version: Rising, reported_version: Value) -> Key | None:
        if reported_version is None:
            return value, risen(version)
        version_now = cast(int, reported_version)
        return (value, (version_now, True)) if version_now > version[0] else None

    def describe(self, record: Record) -> str:
        arguments = " ".join(f"{name} {words(value)}" for name, value in record.arguments.items())
        return f"{record.action} {arguments}".rstrip() + ended(record)


class VolatileRegister(Register):
    """A key whose value may be lost at any time, and then stays lost."""

    name = "volatile register"
    reads: Container[str] = ()  # a miss changes the state

    def counts(self, record: Record) -> bool:
        return record.outcome == "done" or record.action != "get"

    def step(self, state: State, record: Record) -> State | None:
        version = cast(Key, state)[1]
        if record.action == "incr" and record.outcome != "done":
            return UNREAD, risen(version)  # it may have started from 0
        if record.action == "set":  # across a change of home it returns a later version than it had
            fits = self._set(None, version, record)
            return fits and (fits[0], risen(version))
        return super().step(state, record) or super().step((ABSENT, version), record)


class Fence:
    """The highest fencing token seen. `check` returns True unless a higher token was seen."""

    name = "fence"
    reads: Container[str] = ()

    def initial(self) -> State:
        return (0, True)

    def anything(self) -> State:
        return NOTHING

    def counts(self, record: Record) -> bool:
        return True

    def step(self, state: State, record: Record) -> State | None:
        highest, known = cast(Rising, state)
        token = cast(int, record.arguments["token"])
        if record.outcome == "done" and not record.result:
            if known:
                return state if token < highest else None
            return max(highest, token), False
        if record.outcome != "done" and not known:
            return max(highest, token - 1), False
        passes = token >= highest if known else token > highest
        return (token, True) if passes else None

    def describe(self, record: Record) -> str:
        return f"check {words(record.arguments['token'])}{ended(record)}"


class Held(NamedTuple):
    """A lock's last token, last mode and holders. With `open`, unknown grants may exist."""

    token: Rising
    shared: bool
    holders: tuple[str, ...]
    open: bool


class Lock:
    """A lock with fencing tokens.

    `acquire` {"shared"} returns a token or None. `release`, `downgrade` and `upgrade` (which
    returns a token) name the record number of their acquire as {"grant"}.

    A release is invoked at the last moment its process knew that it held the lock. If the holder
    lost the lock or died, the release stays unknown and may take effect at any later time. The
    model thus rejects only overlapping known holders and tokens that do not rise.
    """

    name = "lock"
    reads: Container[str] = ()

    def initial(self) -> State:
        return Held(NOTHING, False, (), False)

    def anything(self) -> State:
        return Held(NOTHING, True, (), True)

    def counts(self, record: Record) -> bool:
        # An unacknowledged acquire may have held the lock, but no client relied on it.
        return record.action != "acquire" or (
            record.outcome == "done" and record.result is not None
        )

    def step(self, state: State, record: Record) -> State | None:
        held, grant = cast(Held, state), _grant(record)
        if record.action == "acquire":
            return self._acquire(held, grant, record)
        if grant not in held.holders:
            # The grant may precede the window being checked.
            return held if held.open and record.action == "release" else None
        others = tuple(other for other in held.holders if other != grant)
        if record.action == "release":
            return held._replace(holders=others)
        if others:
            return None  # only a sole holder can convert
        if record.action == "downgrade":
            return held._replace(shared=True)
        if record.outcome != "done":
            return held._replace(token=risen(held.token), shared=False)
        return self._era(held, cast(int, record.result), False, held.holders)

    def _acquire(self, held: Held, grant: str, record: Record) -> Held | None:
        seen, wanted = cast(int, record.result), bool(record.arguments.get("shared"))
        holders = tuple(sorted((*held.holders, grant)))
        if held.shared and wanted and may_be(held.token, seen):
            # Joins a shared token, which an unacknowledged holder may have kept alive.
            return held._replace(token=(seen, True), holders=holders)
        return None if held.holders else self._era(held, seen, wanted, holders)

    def _era(self, held: Held, seen: int, shared: bool, holders: tuple[str, ...]) -> Held | None:
        if seen <= held.token[0]:
            return None
        return Held((seen, True), shared, holders, held.open)

    def describe(self, record: Record) -> str:
        if record.action == "acquire":
            mode = "shared" if record.arguments.get("shared") else "exclusive"
            return f"acquire {mode}{ended(record)}"
        return f"{record.action} of {record.arguments['grant']}{ended(record)}"


def _grant(record: Record) -> str:
    """The name of a grant: the process, and the number of its acquire."""
    return f"{record.process}/{record.arguments.get('grant', record.number)}"


def ended(record: Record) -> str:
    """Format the outcome of an operation."""
    if record.outcome == "unknown":
        return " … nobody knows"
    if record.outcome == "refused":
        return " refused"
    result = record.result
    if isinstance(result, dict):
        return " → " + " ".join(f"{name} {words(value)}" for name, value in result.items())
    return f" → {words(result)}"
