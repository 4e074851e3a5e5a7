"""What the bus needs of a node's allowances of memory (`protocols/allowances.py`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol


class Allowance(Protocol):
    def count(self, measure: Callable[[], int]) -> None: ...
    def follow(self, on_limit: Callable[[int], object]) -> None: ...
