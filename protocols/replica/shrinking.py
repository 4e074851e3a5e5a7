"""Gives back the memory of group 0's tables after most of their rows were deleted.

A dict keeps its size until enough later insertions make it grow. The empty tables of locks,
primitives and sessions could then keep a small node short of memory.
"""

from __future__ import annotations

from typing import Any

from ..hooks import MachineHooks, hook
from .replica import Replica

SPARE_BYTES = 256 << 10
ROW_BYTES_MAX = 400
"""A dict that has only grown takes at most half of this for each row."""


def shrink_tables(control: Replica) -> None:
    """Rebuild the sparse ones in place and in their order, so that no replica can tell.

    It calls `release` on machines in use, so a built-in one of group 0 must return dicts and lists.
    """
    own = [one for name, one in control.machines.items() if name not in control.hosting.guests]
    tables = [table for machine in own for table in hook(machine, MachineHooks.release)()]
    for table in (control.windows, *tables):
        if isinstance(table, dict) and _is_sparse(table):
            rows = list(table.items())
            table.clear()
            table.update(rows)


def _is_sparse(table: dict[Any, Any]) -> bool:
    return table.__sizeof__() > SPARE_BYTES + ROW_BYTES_MAX * len(table)
