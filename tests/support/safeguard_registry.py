"""The registry of removable safeguards; see `safeguards.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

from coterie.bench.verification.simulation.scenario import Options

Patch = pytest.MonkeyPatch
Remove = Callable[[Patch], None]


class Safeguard(NamedTuple):
    """`remove` disables the safeguard. `options` expose its absence soonest. `test`
    names a unit test that catches it where the simulator would need hundreds of seeds."""

    remove: Remove
    options: Options
    test: str


SAFEGUARDS: dict[str, Safeguard] = {}


def safeguard(faults: str = "", test: str = "", **options) -> Callable[[Remove], Remove]:
    """Register a function that removes the safeguard it is named after."""

    def register(remove: Remove) -> Remove:
        SAFEGUARDS[remove.__name__] = Safeguard(remove, Options(faults=faults, **options), test)
        return remove

    return register
