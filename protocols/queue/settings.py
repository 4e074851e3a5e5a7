"""Decides which of the values that a queue was given for a setting is in force.

| Rank | Source | Set by |
|---|---|---|
| 1 | `configured` | `ConfigureSettings` |
| 2 | `inherited` | `Declare` and `Configure`, which do not say who chose a value |
| 3 | `passed` | `DeclareSettings`: the latest value that a program passed |
| 4 | `defaults` | `DeclareSettings`: an adapter's own default |
| 5 | `DEFAULTS` | |

An outranked value is kept, so a reset needs no restart of the programs.
A value stops being inherited once a program passes that same value, which changes nothing in force.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import asdict, replace

from .messages import Declaration, QueueSettings, SomeSettings

Values: TypeAlias = dict[str, Any]
"""By the names of the fields of `SomeSettings`."""

NAMES: tuple[str, ...] = SomeSettings.__struct_fields__


def values_of(settings: SomeSettings) -> Values:
    return {name: value for name, value in asdict(settings).items() if value is not None}


def all_values(settings: QueueSettings, dead_retention_us: int) -> Values:
    """The values that `Declare` and `Configure` can set."""
    values = asdict(settings) | {"dead_retention_us": dead_retention_us}
    return {name: values[name] for name in NAMES if name in values}


def with_values(settings: QueueSettings, values: Values) -> tuple[QueueSettings, int]:
    """Return the changed settings, and the retention of dead letters."""
    own = {name: values[name] for name in values if name in settings.__struct_fields__}
    return replace(settings, **own), values.get("dead_retention_us", 0)


DEFAULTS = all_values(QueueSettings(), 0) | {
    "group_concurrency": 1,
    "max_rate": "",
    "group_order": True,
    "group_rate": "",
    "keep_cancelled": False,
}


def mask_of(passed: Iterable[str], defaults: Iterable[str]) -> int:
    """Name these settings as `Put.expects` does. Each 8 settings have a byte for `passed`, and
    then one for `defaults`."""
    bits = [
        NAMES.index(name) // 8 * 16 + NAMES.index(name) % 8 + shift
        for shift, names in ((0, passed), (8, defaults))
        for name in names
    ]
    return sum(1 << bit for bit in bits)


class Sources(msgspec.Struct, array_like=True, frozen=True):
    """A queue's values, by their source. A change makes a copy, so snapshots can share it."""

    configured: Values = {}
    inherited: Values = {}
    passed: Values = {}
    defaults: Values = {}

    @classmethod
    def of_stored(cls, stored: Values) -> Sources:
        """The sources of a queue that has only had `Declare` and `Configure`."""
        return cls(inherited=_changes(DEFAULTS, stored))

    def in_force(self) -> Values:
        return DEFAULTS | self.defaults | self.passed | self.inherited | self.configured

    def outranking(self) -> tuple[str, ...]:
        """The settings for which a program's value has no effect."""
        return tuple(name for name in NAMES if name in self.configured or name in self.inherited)

    def outranking_values(self) -> SomeSettings:
        return SomeSettings(**self.inherited | self.configured)

    def adopted(self) -> Sources:
        """Hand the inherited values that programs have passed too over to the programs."""
        inherited = dict(item for item in self.inherited.items() if item not in self.passed.items())
        return replace(self, inherited=inherited)

    def declared(self, declaration: Declaration) -> Sources:
        former = [item for one in declaration.former for item in values_of(one).items()]
        return Sources(
            self.configured,
            dict(item for item in self.inherited.items() if item not in former),
            self.passed | values_of(declaration.passed),
            self.defaults | values_of(declaration.defaults),
        )

    def reconfigured(self, settings: SomeSettings, reset: tuple[str, ...]) -> Sources:
        configured = _without(self.configured, reset) | values_of(settings)
        return replace(self, configured=configured, inherited=_without(self.inherited, reset))

    def replaced(self, stored: Values) -> Sources:
        """Follow a `Configure`. It has all settings, so only those that it changes count."""
        changes = _changes(self.in_force(), stored)
        configured = _without(self.configured, tuple(changes))
        return replace(self, configured=configured, inherited=self.inherited | changes)


def _changes(before: Values, after: Values) -> Values:
    return {name: value for name, value in after.items() if value != before[name]}


def _without(values: Values, names: tuple[str, ...]) -> Values:
    return {name: value for name, value in values.items() if name not in names}
