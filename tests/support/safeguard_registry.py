"""The registry of removable safeguards; see `safeguards.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

Patch = pytest.MonkeyPatch
Remove = Callable[[Patch], None]


class Safeguard(NamedTuple):
    """`remove` disables the safeguard. `faults` expose its absence soonest ("" for any). `test`
    names a unit test that catches it where the simulator would need hundreds of seeds."""

    remove: Remove
    faults: str
    test: str


SAFEGUARDS: dict[str, Safeguard] = {}


def safeguard(faults: str = "", test: str = "") -> Callable[[Remove], Remove]:
    """Register a function that removes the safeguard it is named after."""

    def register(remove: Remove) -> Remove:
        SAFEGUARDS[remove.__name__] = Safeguard(remove, faults, test)
        return remove

    return register
