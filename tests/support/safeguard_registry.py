"""The registry of removable safeguards; see `safeguards.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

from coterie.bench.verification.simulation.scenario import Options

Patch = pytest.MonkeyPatch
Remove = Callable[[Patch], None]


class Safeguard(NamedTuple):
    """`remove` disables the safeguard, and `test` names the scripted case that then fails.

    `options` expose the bug soonest in the simulator. A `common` one shows within a few seeds.
    """

    remove: Remove
    options: Options
    test: str
    common: bool


SAFEGUARDS: dict[str, Safeguard] = {}


def safeguard(
    faults: str = "", *, test: str, common: bool = False, **options
) -> Callable[[Remove], Remove]:
    """Register a function that removes the safeguard it is named after."""

    def register(remove: Remove) -> Remove:
        SAFEGUARDS[remove.__name__] = Safeguard(
            remove, Options(faults=faults, **options), test, common
        )
        return remove

    return register
