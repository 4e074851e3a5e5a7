"""The settings that a program has passed for a queue, and their forms on the wire.

A client declares them at the first put or receive of each queue object, unless they are what it
last declared. It does not declare them again if another client changes them. So the old and new
processes of a deploy do not take turns, and the one that began last prevails.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from ....protocols.queue.messages import (
    Declaration,
    Declare,
    DeclareSettings,
    QueueSettings,
    SomeSettings,
)
from ....protocols.queue.settings import mask_of, values_of


class PassedSettings(msgspec.Struct, eq=False):
    """The settings of one queue object. `QueueState.merge` sets `merged_into`."""

    declaration: Declaration
    merged_into: object = None


Defaults: TypeAlias = QueueSettings | PassedSettings
"""What a request's queue is declared with. `QueueSettings` apply only if that creates it."""


def declare_operation(name: str, defaults: Defaults) -> Declare | DeclareSettings:
    if isinstance(defaults, PassedSettings):
        return DeclareSettings(name, defaults.declaration)
    return Declare(name, defaults)


def merged(old: Declaration | None, new: Declaration) -> Declaration:
    """Return `old` itself if `new` adds nothing to it."""
    if old is None:
        return new
    if old == new:
        return old
    passed, defaults = _merged(old.passed, new.passed), _merged(old.defaults, new.defaults)
    if (passed, defaults) == (old.passed, old.defaults):
        return old
    return Declaration(passed, defaults, new.former or old.former)


def _merged(old: SomeSettings, new: SomeSettings) -> SomeSettings:
    return replace(old, **values_of(new))


def expected_by(declaration: Declaration) -> int:
    """The `Put.expects` of a client that has sent this."""
    return mask_of(values_of(declaration.passed), values_of(declaration.defaults))
