"""The list of safeguards that can be taken out; see `safeguards.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

Patch = pytest.MonkeyPatch
Remove = Callable[[Patch], None]


class Safeguard(NamedTuple):
    """`remove` takes it out. `faults` are those under which random worlds miss it soonest ("": any
    world). `test`, if random worlds may need hundreds of seeds, is a unit test that misses it."""

    remove: Remove
    faults: str
    test: str


SAFEGUARDS: dict[str, Safeguard] = {}


def safeguard(faults: str = "", test: str = "") -> Callable[[Remove], Remove]:
    """List a function that takes out the safeguard it is named after."""

    def register(remove: Remove) -> Remove:
        SAFEGUARDS[remove.__name__] = Safeguard(remove, faults, test)
        return remove

    return register
