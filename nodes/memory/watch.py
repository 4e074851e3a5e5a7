"""Tells the operator that a node is too small, nearly out of memory, or has run out of it.

The kernel's OOM killer and a failed allocation in a C library end a process without a word. The
warning that comes before is then the only trace in its log.
"""

from __future__ import annotations

import errno
import os
from typing import NoReturn

from ...clients.config.parsing import describe_bytes
from ..monitoring import logs
from ..monitoring.reasons import Cause, Reason
from ..system import resident_bytes
from .shares import SMALLEST_NODE_BYTES

EXIT_MEMORY = 71

NEARLY_FULL, RELIEVED = 0.95, 0.9
"""The resident parts of the memory at which the warning is logged, and may be logged again."""

STEP = "give the node more memory, or store less; see 'Memory' in docs/sizing.md"


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an error, or the one that caused it, is a failed allocation."""
    return any(
        isinstance(one, MemoryError) or (isinstance(one, OSError) and one.errno == errno.ENOMEM)
        for one in (error, error.__cause__)
    )


def exit_out_of_memory() -> NoReturn:
    """End at once, because the state may be half updated and an orderly stop needs memory."""
    try:
        logs.log(logs.critical, "stop", reason=f"out of memory; {STEP}", exit_code=EXIT_MEMORY)
    finally:
        os._exit(EXIT_MEMORY)


class MemoryWatch:
    """Warns of a node that is too small or nearly out of memory. `risks` go into its status."""

    def __init__(self, node: str) -> None:
        self.risks: list[Reason] = []
        self._node = node
        self._has_warned = False

    def check(self, available: int) -> None:
        """Call it every few seconds, with the bytes that the node may use."""
        was_too_small = bool(self.risks)
        self.risks = [self._too_small(available)] if available < SMALLEST_NODE_BYTES else []
        if self.risks and not was_too_small:
            logs.log(logs.warning, "too little memory", reason=str(self.risks[0]))
        resident = resident_bytes()
        if resident >= NEARLY_FULL * available and not self._has_warned:
            used = f"it uses {describe_bytes(resident)} of {describe_bytes(available)}"
            logs.log(logs.warning, "nearly out of memory", reason=f"{used}; {STEP}")
            self._has_warned = True
        elif resident < RELIEVED * available:
            self._has_warned = False

    def _too_small(self, available: int) -> Reason:
        message = (
            f"{self._node} has {describe_bytes(available)} of memory, and may run out of it under"
            " load"
        )
        return Reason(Cause.SETTINGS, message, f"give it {describe_bytes(SMALLEST_NODE_BYTES)}")
