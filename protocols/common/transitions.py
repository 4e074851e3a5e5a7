"""The row type of the protocols' transition tables.

States are enum members whose values say what they mean. `docs/generate.py` prints some tables in
the manual, and `tests/protocols/common/test_transitions.py` compares them with what the code does.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple


class Transition(NamedTuple):
    """`event` can lead from each of `sources` to each of `targets`. `note` says when.

    A table lists every change of state. Events that leave the state as it is are left out.
    """

    sources: Sequence[Enum]
    event: str
    targets: Sequence[Enum]
    note: str = ""
